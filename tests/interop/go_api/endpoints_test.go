package client

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/serf/coordinate"
)

func TestKV(t *testing.T) {
	writer, reader := node(0).KV(), node(1).KV()
	must(writer.Put(&api.KVPair{Key: "app/kv/a b", Value: []byte{0, 255}, Flags: 1 << 63}, nil))
	pair, meta, err := reader.Get("app/kv/a b", &api.QueryOptions{RequireConsistent: true})
	ok(err)
	equal(t, []any{[]byte{0, 255}, uint64(1 << 63), true}, []any{pair.Value, pair.Flags, meta.KnownLeader})
	pair.Value = []byte("new")
	equal(t, true, result(writer.CAS(pair, nil)))
	equal(t, false, result(writer.CAS(pair, nil)))
	equal(t, false, result(writer.DeleteCAS(pair, nil)))
	must(writer.Put(&api.KVPair{Key: "app/kv/dir/b"}, nil))
	equal(t, []string{"app/kv/a b", "app/kv/dir/"}, result(reader.Keys("app/kv/", "/", nil)))
	must(writer.Delete("app/kv/a b", nil))
	equal(t, 1, len(result(reader.List("app/kv/", nil))))
	must(writer.DeleteTree("app/kv/", nil))
	equal(t, nil, result(reader.Get("app/kv/dir/b", nil)))
}

func TestTxn(t *testing.T) {
	txn := node(0).Txn()
	check := api.HealthCheck{Node: "app-txn", CheckID: "c", Name: "c", Status: api.HealthPassing, ServiceID: "app-txn"}
	applied, response, _, err := txn.Txn(api.TxnOps{
		{KV: &api.KVTxnOp{Verb: api.KVSet, Key: "app/txn", Value: []byte("x")}},
		{Node: &api.NodeTxnOp{Verb: api.NodeSet, Node: api.Node{Node: "app-txn", Address: "127.0.0.9"}}},
		{Service: &api.ServiceTxnOp{Verb: api.ServiceSet, Node: "app-txn", Service: api.AgentService{ID: "app-txn", Service: "app-txn"}}},
		{Check: &api.CheckTxnOp{Verb: api.CheckSet, Check: check}},
	}, nil)
	ok(err)
	equal(t, nil, response.Errors)
	equal(t, []any{true, 4}, []any{applied, len(response.Results)})
	stale := api.TxnOps{{KV: &api.KVTxnOp{Verb: api.KVCheckIndex, Key: "app/txn", Index: 1}}}
	applied, response, meta, err := txn.Txn(stale, nil)
	ok(err)
	equal(t, []any{false, 1, true}, []any{applied, len(response.Errors), meta.KnownLeader})
	// With ACLs enabled, this one is denied.
	applied, _, meta, err = connect(addresses[0], "").Txn().Txn(stale, nil)
	ok(err)
	equal(t, []bool{false, true}, []bool{applied, meta.KnownLeader})
}

func TestAgentServices(t *testing.T) {
	agent, other := node(0).Agent(), node(1).Agent()
	ok(agent.ServiceRegisterOpts(&api.AgentServiceRegistration{
		ID: "app-1", Name: "app", Address: "127.0.0.9", Tags: []string{"blue"}, Meta: map[string]string{"v": "1"},
		Ports:    api.ServicePorts{{Name: "http", Port: 80, Default: true}},
		Weights:  &api.AgentWeights{Passing: 3, Warning: 1},
		Locality: &api.Locality{Region: "eu"},
		Check:    &api.AgentServiceCheck{TTL: "1m"},
	}, api.ServiceRegisterOpts{ReplaceExistingChecks: true}))
	service := must(agent.ServicesWithFilter(`Meta.v == "1" and PeerName == ""`))["app-1"]
	equal(t, []any{80, 3, "eu"}, []any{service.Ports[0].Port, service.Weights.Passing, service.Locality.Region})
	equal(t, "app", result(agent.Service("app-1", nil)).Service)
	health := func() string { return result(agent.AgentHealthServiceByID("app-1")) }
	equal(t, api.HealthCritical, health())
	ok(other.UpdateTTL("service:app-1", "slow", api.HealthWarning))
	equal(t, api.HealthWarning, health())
	ok(agent.PassTTL("service:app-1", ""))
	equal(t, api.HealthPassing, result(agent.AgentHealthServiceByName("app")))
	ok(agent.EnableServiceMaintenance("app-1", "upgrade"))
	equal(t, api.HealthCritical, health())
	ok(agent.DisableServiceMaintenance("app-1"))
	tcp := api.AgentServiceCheck{TCP: addresses[0], Interval: "1s"}
	ok(agent.CheckRegister(&api.AgentCheckRegistration{ID: "tcp", Name: "tcp", ServiceID: "app-1", AgentServiceCheck: tcp}))
	eventually(t, "the TCP check passes", func() bool { return health() == api.HealthPassing })
	equal(t, 1, len(must(agent.ChecksWithFilter(`Type == tcp`))))
	ok(agent.CheckDeregister("tcp"))
	ok(other.ServiceDeregister("app-1"))
	rejected(t, agent.ServiceDeregister("app-1"), "404 (Unknown service ID")
	rejected(t, agent.UpdateTTL("service:app-1", "", api.HealthPassing), "404 (Unknown check ID")
}

func TestAgentNode(t *testing.T) {
	agent := admin(0).Agent()
	equal(t, "n1", must(agent.NodeName()))
	equal(t, 3, len(must(agent.Members(false))))
	equal(t, true, must(agent.Host())["Host"] != nil && must(agent.Version())["HumanVersion"] != nil)
	ok(agent.EnableNodeMaintenance("upgrade"))
	equal(t, api.HealthMaint, result(admin(1).Health().Node("n1", nil)).AggregatedStatus())
	ok(agent.DisableNodeMaintenance())
	metrics := must(agent.Metrics())
	equal(t, true, len(metrics.Gauges) > 0 && len(metrics.Counters) > 0 && len(metrics.Samples) > 0)

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	lines := must(agent.MonitorJSON("debug", ctx.Done(), (&api.QueryOptions{}).WithContext(ctx)))
	ok(agent.Reload())
	var line map[string]any
	ok(json.Unmarshal([]byte(receive(t, "a log line", lines)), &line))
	must(time.Parse(time.RFC3339, line["@timestamp"].(string)))
	equal(t, true, line["@level"] != nil && line["@message"] != nil)
}

func TestCatalogAndHealth(t *testing.T) {
	catalog, health := node(1).Catalog(), node(2).Health()
	definition := api.HealthCheckDefinition{HTTP: "http://127.0.0.9/", IntervalDuration: time.Minute}
	must(node(0).Catalog().Register(&api.CatalogRegistration{
		Node: "app-host", Address: "127.0.0.9", NodeMeta: map[string]string{"rack": "a"},
		Service: &api.AgentService{ID: "db", Service: "app-db", Tags: []string{"a", "b"}, Port: 5432},
		Check:   &api.AgentCheck{CheckID: "db", Name: "db", ServiceID: "db", Status: api.HealthPassing, Definition: definition},
	}, nil))
	rack := &api.QueryOptions{NodeMeta: map[string]string{"rack": "a"}}
	equal(t, []string{"dc1"}, must(catalog.Datacenters()))
	equal(t, "app-host", result(catalog.Nodes(rack))[0].Node)
	equal(t, map[string][]string{"app-db": {"a", "b"}}, result(catalog.Services(rack)))
	equal(t, 5432, result(catalog.ServiceMultipleTags("app-db", []string{"a", "b"}, nil))[0].ServicePort)
	equal(t, 5432, result(catalog.Node("app-host", nil)).Services["db"].Port)
	equal(t, 1, len(result(catalog.NodeServiceList("app-host", nil)).Services))
	equal(t, 0, len(result(catalog.GatewayServices("app-db", nil))))
	filter := &api.QueryOptions{Filter: `Node.PeerName == "" and Checks.Definition.HTTP matches "^http:"`}
	equal(t, 1, len(result(health.Service("app-db", "a", true, filter))))
	equal(t, time.Minute, result(health.Checks("app-db", nil))[0].Definition.IntervalDuration)
	equal(t, 1, len(result(health.Node("app-host", nil))))
	equal(t, 1, len(result(health.State(api.HealthPassing, rack))))
	equal(t, 0, len(result(health.Ingress("app-db", false, nil))))
	cached := &api.QueryOptions{UseCache: true, MaxAge: time.Minute}
	result(health.Service("app-db", "", false, cached))
	_, meta, err := health.Service("app-db", "", false, cached)
	equal(t, true, must(meta, err).CacheHit)
	must(catalog.Deregister(&api.CatalogDeregistration{Node: "app-host"}, nil))
	equal(t, nil, result(catalog.Node("app-host", nil)))
}

func TestConfigEntries(t *testing.T) {
	config := admin(0).ConfigEntries()
	entries := []api.ConfigEntry{
		&api.ProxyConfigEntry{Kind: api.ProxyDefaults, Name: api.ProxyConfigGlobal, Config: map[string]any{"protocol": "http"}},
		&api.ServiceConfigEntry{Kind: api.ServiceDefaults, Name: "app-api", Protocol: "grpc"},
		&api.ServiceResolverConfigEntry{Kind: api.ServiceResolver, Name: "app-api", RequestTimeout: time.Second},
		&api.ServiceSplitterConfigEntry{Kind: api.ServiceSplitter, Name: "app-api", Splits: []api.ServiceSplit{{Weight: 100}}},
		&api.ServiceRouterConfigEntry{Kind: api.ServiceRouter, Name: "app-api", Routes: []api.ServiceRoute{{Destination: &api.ServiceRouteDestination{NumRetries: 2}}}},
		&api.IngressGatewayConfigEntry{Kind: api.IngressGateway, Name: "app-in", Listeners: []api.IngressListener{{Port: 80, Protocol: "http", Services: []api.IngressService{{Name: "app"}}}}},
		&api.TerminatingGatewayConfigEntry{Kind: api.TerminatingGateway, Name: "app-out", Services: []api.LinkedService{{Name: "app"}}},
		&api.MeshConfigEntry{},
	}
	for _, entry := range entries {
		equal(t, true, result(config.CAS(entry, 0, nil)))
		equal(t, entry.GetName(), result(admin(1).ConfigEntries().List(entry.GetKind(), nil))[0].GetName())
	}
	resolver := result(config.Get(api.ServiceResolver, "app-api", nil))
	equal(t, time.Second, resolver.(*api.ServiceResolverConfigEntry).RequestTimeout)
	equal(t, false, result(config.DeleteCAS(api.ServiceResolver, "app-api", resolver.GetModifyIndex()+1, nil)))

	proxy := &api.AgentServiceConnectProxyConfig{
		DestinationServiceName: "app-api", Upstreams: []api.Upstream{{DestinationName: "app-db", LocalBindPort: 1}},
	}
	ok(node(0).Agent().ServiceRegister(&api.AgentServiceRegistration{Kind: api.ServiceKindConnectProxy, Name: "app-proxy", Port: 1, Proxy: proxy}))
	merge := &api.QueryOptions{MergeCentralConfig: true}
	merged := result(node(1).Health().Connect("app-api", "", false, merge))[0].Service.Proxy
	equal(t, []any{"grpc", "http"}, []any{merged.Config["protocol"], merged.Upstreams[0].Config["protocol"]})
	equal(t, merged, result(node(1).Catalog().Connect("app-api", "", merge))[0].ServiceProxy)
	for number := len(entries) - 1; number >= 0; number-- {
		must(config.Delete(entries[number].GetKind(), entries[number].GetName(), nil))
	}
	rejected(t, errorOf(config.Get(api.ServiceDefaults, "app-api", nil)), "404")
}

func TestSessions(t *testing.T) {
	sessions, kv := node(0).Session(), node(1).KV()
	check := &api.AgentCheck{CheckID: "alive", Name: "alive", Type: "session", Definition: api.HealthCheckDefinition{SessionName: "worker"}}
	must(node(0).Catalog().Register(&api.CatalogRegistration{Node: "app-worker", Address: "127.0.0.9", Check: check}, nil))
	status := func() string { return result(node(2).Health().Node("app-worker", nil)).AggregatedStatus() }
	entry := &api.SessionEntry{Name: "worker", Node: "app-worker", NodeChecks: []string{"alive"}, TTL: "1m", Behavior: api.SessionBehaviorDelete}
	id := result(sessions.Create(entry, nil))
	equal(t, api.HealthPassing, status())
	equal(t, true, result(kv.Acquire(&api.KVPair{Key: "app/session", Session: id}, nil)))
	equal(t, "1m", result(sessions.Renew(id, nil)).TTL)
	equal(t, "worker", result(sessions.Info(id, nil)).Name)
	equal(t, result(sessions.List(nil)), result(sessions.Node("app-worker", nil)))
	must(sessions.Destroy(id, nil))
	equal(t, api.HealthCritical, status())
	equal(t, nil, result(kv.Get("app/session", nil)))
	equal(t, nil, result(sessions.Renew(id, nil)))
	must(sessions.Destroy(result(sessions.CreateNoChecks(nil, nil)), nil))
}

func TestPreparedQueries(t *testing.T) {
	queries := node(0).PreparedQuery()
	ok(node(1).Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "app-found", Port: 80}))
	query := &api.PreparedQueryDefinition{Name: "app-query", Service: api.ServiceQuery{Service: "app-none"}}
	query.ID = result(queries.Create(query, nil))
	query.Service.Service = "app-found"
	must(queries.Update(query, nil))
	equal(t, result(queries.List(nil)), result(queries.Get(query.ID, nil)))
	equal(t, 80, result(node(2).PreparedQuery().Execute("app-query", nil)).Nodes[0].Service.Port)
	must(queries.Delete(query.ID, nil))
	equal(t, 0, len(result(queries.List(nil))))
}

func TestEvents(t *testing.T) {
	events := node(0).Event()
	id := result(events.Fire(&api.UserEvent{Name: "app-deploy", Payload: []byte("v2")}, nil))
	listed, meta, err := events.List("app-deploy", nil)
	ok(err)
	equal(t, []any{id, "v2", events.IDToIndex(id)}, []any{listed[0].ID, string(listed[0].Payload), meta.LastIndex})
}

func TestCoordinates(t *testing.T) {
	coordinates, place := admin(0).Coordinate(), coordinate.NewCoordinate(coordinate.DefaultConfig())
	must(coordinates.Update(&api.CoordinateEntry{Node: "n1", Coord: place}, nil))
	equal(t, place, result(coordinates.Node("n1", nil))[0].Coord)
	equal(t, 3, len(result(coordinates.Nodes(nil))))
	equal(t, "dc1", must(coordinates.Datacenters())[0].Datacenter)
}

func TestStatusAndOperator(t *testing.T) {
	operator := admin(0).Operator()
	equal(t, 3, len(must(node(0).Status().Peers())))
	equal(t, true, must(node(0).Status().Leader()) != "")
	equal(t, 3, len(must(operator.RaftGetConfiguration(nil)).Servers))
	autopilot := must(operator.AutopilotGetConfiguration(nil))
	autopilot.MaxTrailingLogs++
	equal(t, true, must(operator.AutopilotCASConfiguration(autopilot, nil)))
	equal(t, autopilot.MaxTrailingLogs, must(operator.AutopilotGetConfiguration(nil)).MaxTrailingLogs)
	equal(t, 3, len(must(operator.AutopilotServerHealth(nil)).Servers))
	equal(t, 3, len(must(operator.AutopilotState(nil)).Voters))
	equal(t, true, result(operator.Usage(nil)).Usage["dc1"].Nodes >= 3)
	equal(t, true, must(operator.RaftLeaderTransfer("", nil)).Success)
}

func TestSnapshot(t *testing.T) {
	kv := node(2).KV()
	must(kv.Put(&api.KVPair{Key: "app/saved", Value: []byte("x")}, nil))
	archive := must(io.ReadAll(result(admin(0).Snapshot().Save(nil))))
	must(kv.Delete("app/saved", nil))
	ok(admin(1).Snapshot().Restore(nil, bytes.NewReader(archive)))
	equal(t, "x", string(result(kv.Get("app/saved", nil)).Value))
}

func TestUnsupportedFeatures(t *testing.T) {
	client, ctx := admin(0), context.Background()
	rejected(t, errorOf(client.Peerings().GenerateToken(ctx, api.PeeringGenerateTokenRequest{PeerName: "a"}, nil)), "peering")
	equal(t, 0, len(result(client.Peerings().List(ctx, nil))))
	equal(t, 0, len(result(client.ExportedServices(nil))))
	equal(t, 0, len(result(client.ImportedServices(nil))))
	rejected(t, errorOf(client.Namespaces().List(nil)), "namespaces")
	rejected(t, errorOf(client.Partitions().List(ctx, nil)), "partitions")
	rejected(t, errorOf(client.Operator().AreaList(nil)), "network areas")
	rejected(t, errorOf(client.ACL().OIDCAuthURL(&api.ACLOIDCAuthURLParams{AuthMethod: "a"}, nil)), "OIDC")
	rejected(t, errorOf(client.Connect().Intentions(nil)), "Connect")
	rejected(t, errorOf(client.DiscoveryChain().Get("a", nil, nil)), "Connect")
	rejected(t, errorOf(client.KV().Get("a", &api.QueryOptions{Namespace: "a"})), "Namespaces")
	rejected(t, errorOf(client.KV().Get("a", &api.QueryOptions{Peer: "a"})), "peering")
	rejected(t, errorOf(client.Health().Service("a", "", false, &api.QueryOptions{SamenessGroup: "a"})), "Sameness groups")
	rejected(t, errorOf(client.ConfigEntries().Set(&api.APIGatewayConfigEntry{Kind: api.APIGateway, Name: "a"}, nil)), "API gateways")
	query := &api.PreparedQueryDefinition{Service: api.ServiceQuery{Service: "a", SamenessGroup: "a"}}
	rejected(t, errorOf(client.PreparedQuery().Create(query, nil)), "sameness groups")
}
