package client

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/consul/api/watch"
)

// Each plan first reports a result without the marker, and then, after a write at another node, one with it.
func TestWatch(t *testing.T) {
	writer := node(0)
	put := func(key string) func(string) {
		return func(marker string) { must(writer.KV().Put(&api.KVPair{Key: key, Value: []byte("x"), Flags: 1}, nil)) }
	}
	register := func(name string) func(string) {
		return func(marker string) {
			check := &api.AgentServiceCheck{TTL: "1m"}
			ok(writer.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: name, Tags: []string{marker}, Check: check}))
		}
	}
	addNode := func(marker string) {
		must(writer.Catalog().Register(&api.CatalogRegistration{Node: marker, Address: "127.0.0.9"}, nil))
	}
	fire := func(marker string) { result(writer.Event().Fire(&api.UserEvent{Name: marker}, nil)) }
	register("app-own")("old")
	for _, plan := range []struct {
		kind, parameter, value, marker string
		change                         func(marker string)
	}{
		{"key", "key", "app/watched", "app/watched", put("app/watched")},
		{"keyprefix", "prefix", "app/tree/", "app/tree/a", put("app/tree/a")},
		{"services", "", "", "first", register("app-listed")},
		{"nodes", "", "", "app-new-node", addNode},
		{"service", "service", "app-watched", "second", register("app-watched")},
		{"checks", "state", "critical", "third", register("app-checked")},
		{"event", "name", "app-event", "app-event", fire},
		{"agent_service", "service_id", "app-own", "fourth", register("app-own")},
	} {
		t.Run(plan.kind, func(t *testing.T) {
			parameters := map[string]any{"type": plan.kind, "token": token}
			if plan.parameter != "" {
				parameters[plan.parameter] = plan.value
			}
			results, watcher := make(chan string, 100), must(watch.Parse(parameters))
			watcher.HybridHandler = func(_ watch.BlockingParamVal, value any) { results <- string(must(json.Marshal(value))) }
			go func() { ok(watcher.Run(addresses[1])) }()
			defer watcher.Stop()
			equal(t, false, strings.Contains(receive(t, "the first result", results), plan.marker))
			plan.change(plan.marker)
			for !strings.Contains(receive(t, "the change", results), plan.marker) {
			}
		})
	}
}

// The plans for certificates need a service mesh.
func TestWatchCertificates(t *testing.T) {
	for _, parameters := range []map[string]any{{"type": "connect_roots"}, {"type": "connect_leaf", "service": "app"}} {
		plan := must(watch.Parse(parameters))
		log := make(lineWriter, 100)
		plan.LogOutput = log
		go func() { ok(plan.Run(addresses[1])) }()
		equal(t, true, strings.Contains(receive(t, "the error", log), "Connect must be enabled"))
		plan.Stop()
	}
}

type lineWriter chan string

func (lines lineWriter) Write(line []byte) (int, error) {
	lines <- string(line)
	return len(line), nil
}
