// Runs commands from standard input with npm's nacos. programs.py describes them.
const readline = require("node:readline");
const { NacosConfigClient, NacosNamingClient } = require("nacos");

const GROUP = "DEFAULT_GROUP";
const [servers, namespace, password] = process.argv.slice(2);
const options = { namespace: namespace || "public", ...(password && { username: "nacos", password }) };
const logger = { debug() {}, info() {}, warn: (error) => console.log(String(error)), error: console.log };
const naming = new NacosNamingClient({ ...options, logger, serverList: servers });
const config = new NacosConfigClient({ ...options, serverAddr: servers.split(",") });

const say = (kind, value) => console.log(">", JSON.stringify([kind, value]));
const commands = {
  register: (name, value) => naming.registerInstance(name, value),
  deregister: (name, value) => naming.deregisterInstance(name, value),
  instances: (name) => naming.getAllInstances(name, GROUP, "", false),
  // The client has no public call for this.
  services: async () => (await naming._serverProxy.getServiceList(1, 100, GROUP)).data,
  subscribe: (name) => naming.subscribe(name, (hosts) => say(`service ${name}`, hosts)),
  publish: (name, value) => config.publishSingle(name, GROUP, value, { type: "yaml" }),
  get: (name) => config.getConfig(name, GROUP),
  remove: (name) => config.remove(name, GROUP),
  listen: (name) => void config.subscribe({ dataId: name, group: GROUP }, (text) => say(`config ${name}`, text)),
};

async function main() {
  config.on("error", logger.warn);
  await naming.ready();
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [command, name, value] = JSON.parse(line);
    try {
      const result = await commands[command](name, value);
      say("result", result === undefined ? true : result);
    } catch (error) {
      logger.warn(error);
      say("result", "error");
    }
  }
  process.exit(0);
}

main();
