// Runs commands from standard input with nacos-sdk-go. tests/interop/nacos/programs.py describes them.
package main

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"strings"

	"github.com/nacos-group/nacos-sdk-go/v2/clients"
	"github.com/nacos-group/nacos-sdk-go/v2/clients/config_client"
	"github.com/nacos-group/nacos-sdk-go/v2/clients/naming_client"
	"github.com/nacos-group/nacos-sdk-go/v2/common/constant"
	"github.com/nacos-group/nacos-sdk-go/v2/model"
	"github.com/nacos-group/nacos-sdk-go/v2/vo"
)

var (
	naming naming_client.INamingClient
	config config_client.IConfigClient
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func say(kind string, value any) {
	fmt.Printf("> %s\n", must(json.Marshal([]any{kind, value})))
}

func run(command, name string, value any) (any, error) {
	key := vo.ConfigParam{DataId: name, Group: constant.DEFAULT_GROUP}
	switch command {
	case "register":
		fields := value.(map[string]any)
		return naming.RegisterInstance(vo.RegisterInstanceParam{
			ServiceName: name, Ip: fields["ip"].(string), Port: uint64(fields["port"].(float64)),
			Weight: 1, Enable: true, Healthy: true, Ephemeral: fields["ephemeral"] != false,
		})
	case "deregister":
		fields := value.(map[string]any)
		return naming.DeregisterInstance(vo.DeregisterInstanceParam{
			ServiceName: name, Ip: fields["ip"].(string), Port: uint64(fields["port"].(float64)),
			Ephemeral: fields["ephemeral"] != false,
		})
	case "subscribe":
		callback := func(instances []model.Instance, _ error) { say("service "+name, instances) }
		return true, naming.Subscribe(&vo.SubscribeParam{ServiceName: name, SubscribeCallback: callback})
	case "publish":
		key.Content = value.(string)
		return config.PublishConfig(key)
	case "get":
		return config.GetConfig(key)
	case "listen":
		key.OnChange = func(_, _, _, content string) { say("config "+name, content) }
		return true, config.ListenConfig(key)
	}
	panic(command)
}

func main() {
	settings := vo.NacosClientParam{ClientConfig: constant.NewClientConfig(constant.WithNamespaceId(os.Args[2]))}
	if os.Args[3] != "" {
		settings.ClientConfig.Username, settings.ClientConfig.Password = "nacos", os.Args[3]
	}
	for _, server := range strings.Split(os.Args[1], ",") {
		address := netip.MustParseAddrPort(server)
		one := constant.NewServerConfig(address.Addr().String(), uint64(address.Port()))
		settings.ServerConfigs = append(settings.ServerConfigs, *one)
	}
	naming, config = must(clients.NewNamingClient(settings)), must(clients.NewConfigClient(settings))
	input := json.NewDecoder(os.Stdin)
	for words := []any{}; input.Decode(&words) == nil; words = nil {
		if result, err := run(words[0].(string), words[1].(string), words[2]); err != nil {
			say("result", "error "+err.Error())
		} else {
			say("result", result)
		}
	}
}
