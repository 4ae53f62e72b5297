// Runs commands from standard input with hudl/fargo. tests/interop/nacos/programs.py describes them.
// The arguments are the Eureka URLs, and "json" or "xml".
package main

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/hudl/fargo"
)

var eureka fargo.EurekaConnection

func say(kind string, value any) {
	line, _ := json.Marshal([]any{kind, value})
	fmt.Printf("> %s\n", line)
}

// fargo leaves heartbeats to the application.
func keepRegistered(instance *fargo.Instance) {
	for range time.Tick(time.Second) {
		if code, _ := fargo.HTTPResponseStatusCode(eureka.HeartBeatInstance(instance)); code == http.StatusNotFound {
			eureka.ReregisterInstance(instance)
		}
	}
}

func follow(name string) {
	for update := range eureka.ScheduleAppUpdates(name, true, nil) {
		if update.Err == nil {
			instances := []any{}
			for _, one := range update.App.Instances {
				instances = append(instances, map[string]any{"port": one.Port, "status": one.Status, "id": one.Id()})
			}
			say("service "+name, instances)
		}
	}
}

// The instance claims to be in Amazon's data center, so its ID is the instance-id. fargo looks up no metadata.
func describe(name string, value any) *fargo.Instance {
	fields := value.(map[string]any)
	ip := fields["ip"].(string)
	instance := &fargo.Instance{
		App: name, VipAddress: name, HostName: ip, IPAddr: ip, Port: int(fields["port"].(float64)), PortEnabled: true,
		Status:         fargo.UP,
		DataCenterInfo: fargo.DataCenterInfo{Name: fargo.Amazon, Metadata: fargo.AmazonMetadataType{InstanceID: "i-" + ip}},
		LeaseInfo:      fargo.LeaseInfo{RenewalIntervalInSecs: 1, DurationInSecs: 30},
	}
	if status, found := fields["status"].(string); found {
		instance.Status = fargo.StatusType(status)
	}
	return instance
}

func run(command, name string, value any) error {
	switch command {
	case "register":
		err := eureka.RegisterInstance(describe(name, value))
		if err == nil {
			go keepRegistered(describe(name, value))
		}
		return err
	case "status":
		instance := describe(name, value)
		return eureka.UpdateInstanceStatus(instance, instance.Status)
	case "subscribe":
		go follow(name)
		return nil
	}
	panic(command)
}

func main() {
	eureka = fargo.NewConn(strings.Split(os.Args[1], ",")...)
	eureka.UseJson, eureka.PollInterval = os.Args[2] == "json", time.Second
	input := json.NewDecoder(os.Stdin)
	for words := []any{}; input.Decode(&words) == nil; words = nil {
		if err := run(words[0].(string), words[1].(string), words[2]); err != nil {
			say("result", "error "+err.Error())
		} else {
			say("result", true)
		}
	}
}
