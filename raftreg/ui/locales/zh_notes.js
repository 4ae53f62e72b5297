// Chinese translations of the node's advice, by note ID.

const names = (list) => list.join("、");

export default {
  "one-voter": () => "只有一个投票成员：失去它，集群就会停止",
  "two-voters": () => "有 2 个投票成员：每次写入都需要两者，失去任何一个集群都会停止。请再添加一个",
  "even-voters": ({ Voters, Tolerated }) =>
    `${Voters} 个投票成员只能承受失去 ${Tolerated} 个，与 ${Voters - 1} 个时相同，而每次写入还要多一个确认。请添加或移除一个`,
  "level-held": ({ Level, Names }) => `${names(Names)} 的 max-feature-level 将功能级别保持在 ${Level}。要完成升级，请删除该设置并重新加载。`,
  level: ({ Level, Names }) => `功能级别 ${Level} 需要所有成员支持，正在等待：${names(Names)}`,
  "not-caught-up": () => "此节点启动后尚未追上领导者，数据不完整，因此不提供任何数据（包括 stale 读取）",
  "too-old": () => "此节点的版本过旧，请升级此节点",
  outside: ({ Command }) => `此节点不是集群的成员。要让它加入，请运行：${Command}`,
  failed: ({ Name }) =>
    `${Name} 发生故障：请重新启动它。如果日志显示 This node has halted，请保留它的数据并按该消息操作。如果它的数据已丢失，请启动另一个节点，然后运行 raftreg operator raft replace ${Name} NEW`,
  "second-process": ({ Name, ID }) => `成员 ${Name} 在线，而 ${ID} 是使用同一名称的另一个进程。请停止它，或用另一个 --node 启动它`,
  "back-empty": ({ Name, Command }) => `${Name} 已恢复，但数据目录是空的，请运行：${Command}`,
  waits: ({ Name, Command }) => `${Name} 正在等待加入，请运行：${Command}`,
  "no-majority": ({ Names, Voters, Needed }) =>
    `没有领导者：${Voters} 个投票成员中 ${names(Names)} 发生故障，而至少需要 ${Needed} 个。请重新启动它们。只有确定它们无法恢复时，才运行 raftreg recover --data-dir DIR`,
  "majority-empty": ({ Names }) =>
    `${names(Names)} 已恢复，但数据目录是空的：请找到原来磁盘上的数据并用它启动，否则在仍有数据的节点上运行 raftreg recover --data-dir DIR`,
  "no-link": ({ Names }) => `${names(Names)} 之间没有连接。请检查它们 Raft 端口之间的网络以及集群密钥`,
  "key-mismatch": ({ Names }) => `${names(Names)} 的集群密钥不匹配，断开后将无法重新连接。重启任何节点之前，请把新旧两个密钥都写入每个节点的密钥文件`,
  "key-rotation": ({ Names }) => `${names(Names)} 接受多个集群密钥。请完成密钥轮换，每一步都要在所有节点上完成后再进行下一步`,
  open: () => "其他机器可以访问此节点的 HTTP 端口，并能读取和修改一切。请用防火墙或代理限制访问",
  "removals-held": ({ Silent, Instances }) => `${Instances} 个实例中有 ${Silent} 个失联：已暂停自动注销`,
  certificate: () => "HTTPS 的证书需要处理，详情见命令 raftreg status",
};
