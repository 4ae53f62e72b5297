# Served at /v1/raftreg/openapi.json. tests/api/test_openapi.py sends the examples to real nodes, and validates the responses.
openapi: 3.1.0
info:
  title: raftreg
  version: "1"
  description: |
    The routes that raftreg adds to Consul's HTTP API. You can send any request to any node.

    With ACLs enabled, an operation needs the permissions in its `security` list, for the keys, services or nodes that it
    concerns. Lists omit what the token may not read.

    Responses have the header `X-Raftreg-Cluster-ID` once the node belongs to a cluster. If its value changes, the cluster
    was replaced, and earlier indexes no longer apply.

    Later releases may add response fields, so ignore those that you do not know. Durations are strings such as `90s`.
    Most JSON responses are indented with `?pretty`. The manual's page `http-api.md` lists the common headers and the limits.
  license: {name: Apache-2.0, identifier: Apache-2.0}
servers: [{url: /}]

paths:
  /v1/raftreg/status:
    get:
      operationId: getStatus
      tags: [Cluster]
      summary: Get this node's Raft status
      description: Served from local state, so it works without a leader.
      security: [{token: ["agent:read"]}]
      parameters:
        - name: links
          in: query
          description: Also query the other members, and add notes on their connections and cluster keys.
          schema: {$ref: "#/components/schemas/Flag"}
        - name: digest
          in: query
          description: Add a hash of the entire state.
          schema: {$ref: "#/components/schemas/Flag"}
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Status"}
              example:
                Node: n1
                NodeID: 4511e660-7717-3750-3d6b-6510e20b0084
                Version: 0.5.0
                ClusterID: 57dd2596adedf9f3
                Role: leader
                Term: 2
                Leader: n1
                LeaderContactSeconds: 0.0
                Ready: true
                CaughtUp: true
                CommitIndex: 39
                AppliedIndex: 39
                LastIndex: 39
                DurableIndex: 39
                SnapshotIndex: 0
                StateIndex: 36
                MembersIndex: 38
                Removed: false
                FeatureLevel: 12
                KnownLevels: [1, 12]
                TooOld: ""
                CertificateExpires: null
                Peers:
                  - ID: n1.4511e660
                    Name: n1
                    Address: 127.0.0.1:24351
                    HTTP: 127.0.0.1:24798
                    HTTPS: null
                    Voter: true
                    Role: voter
                    Connected: true
                    LastContactSeconds: 0.0
                    KnownLevels: [1, 12]
                    Lag: 0
                  - ID: n2.3f1109b2
                    Name: n2
                    Address: 127.0.0.1:28226
                    HTTP: 127.0.0.1:22649
                    HTTPS: null
                    Voter: false
                    Role: standby
                    Connected: true
                    LastContactSeconds: 0.007
                    KnownLevels: [1, 12]
                    Lag: 1
                Strangers:
                  - ID: n3.42aa7765
                    NodeID: 42aa7765-9f4f-8f7d-6de8-709d68fee3ac
                    Name: n3
                    Address: 127.0.0.1:25044
                    ConnectedSeconds: 0.07
                Advice: [n3 is waiting to be added. Run `raftreg operator raft add n3`.]
                Warnings: ["The cluster has one voter, and stops if that node fails."]
                Notes:
                  - ID: waits
                    Text: n3 is waiting to be added. Run `raftreg operator raft add n3`.
                    Values: {Name: n3, Command: raftreg operator raft add n3}
                  - {ID: one-voter, Text: "The cluster has one voter, and stops if that node fails.", Values: {}}
                StateDigest: 18b6aa99c924b69cd2930e39cfd6face
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/cluster:
    get:
      operationId: getCluster
      tags: [Cluster]
      summary: Get the members, recent metrics and elections
      description: Returns the leader's view, or this node's if there is no leader.
      security: [{token: ["agent:read"]}]
      parameters:
        - name: samples
          in: query
          description: Return only this many of the newest samples.
          schema: {type: integer, default: 900}
          example: 1
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Cluster"}
              example:
                Leader: n1
                Term: 2
                CommitIndex: 39
                LastIndex: 39
                Members:
                  - Name: n1
                    Role: voter
                    Alive: true
                    Lag: 0
                    Version: 0.5.0
                    SnapshotIndex: 0
                    DiskFree: 67267899392
                    HTTP: 127.0.0.1:24798
                    HTTPS: null
                  - Name: n2
                    Role: standby
                    Alive: true
                    Lag: 0
                    Version: null
                    SnapshotIndex: null
                    DiskFree: null
                    HTTP: 127.0.0.1:22649
                    HTTPS: null
                Samples:
                  - Time: "2026-12-27T08:55:31.099Z"
                    Writes: 0.0
                    CommitP50Ms: null
                    CommitP99Ms: null
                    Lag: 0
                    Lags: {}
                Elections: [{Time: "2026-12-27T08:55:27.371Z", Term: 2, Leader: n1, Before: null, GapMs: null}]
                CaughtUp: true
                ClockSkewSeconds: 0.0
                RemovalsHeld: null
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/doctor:
    get:
      operationId: getDoctor
      tags: [Cluster]
      summary: Get this node's diagnostics
      description: The measurements take a moment, and write a few blocks to disk.
      security: [{token: ["operator:read"]}]
      parameters:
        - name: findings
          in: query
          description: Add the problems that can be diagnosed from this node alone.
          schema: {$ref: "#/components/schemas/Flag"}
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Doctor"}
              example:
                Node: n1
                Version: 0.5.0
                FeatureLevel: 12
                Leader: n1
                CaughtUp: true
                NotMember: null
                CommitIndex: 12
                AppliedIndex: 12
                Settings: {dc: dc1, timing: lan, acl: "off"}
                HasClusterKey: false
                ElectionSeconds: 0.15
                LateSeconds: 0.0004
                RoundSeconds: null
                SyncSeconds: 0.0029
                DiskFree: 67267624960
                DiskUsage: 0.001
                InodesFree: 15868193
                StateBytes: 15411
                StateQuota: 6184166400
                StateQuotaNode: n1
                Largest: [{Kind: service, Name: web, Bytes: 5309, Text: service "web" (5.2 KiB)}]
                OpenFilesMax: 20000
                ClientConnections: 1
                ClientConnectionsMax: 18592
                Shed: {Requests: 0, SecondsAgo: null}
                Unreachable: {Checks: 0, Services: []}
                Names: {}
                DNS: null
                Critical:
                  - {Since: 1798361727.416, Node: n1, CheckID: "service:web-1", Service: web, DeregisterSeconds: 0.0}
                Flapping: []
                RemovalsHeld: null
                XDS: {Skipped: [], Rejected: []}
                Hosts: {}
                MeshOpen: false
                Datacenters: []
                DatacenterWarnings: []
                Time: 1798361727.7
                Findings: []
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/datacenters:
    get:
      operationId: listDatacenterLinks
      tags: [Cluster]
      summary: List this node's links to other datacenters
      security: [{token: ["operator:read"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/DatacenterLink"}}
              example:
                - Name: dc2
                  State: up
                  Address: 127.0.0.1:23072
                  Index: 3
                  AgeMs: 508
                  RoundTripMs: 3.4
                  Instances: 1
                  Bytes: 7120
                  Error: ""
                  Warnings: []
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/compact:
    post:
      operationId: compact
      tags: [Cluster]
      summary: Compact the data directory of every member
      security: [{token: ["operator:write"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Compaction"}
              example: {Nodes: [{Node: n1, Error: "", BytesBefore: 525153, BytesAfter: 530755}]}
        "409":
          description: A member failed, or this node has no data directory.
          content:
            application/json: {schema: {$ref: "#/components/schemas/Compaction"}}
            text/plain: {schema: {type: string}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/scale-down:
    post:
      operationId: acceptScaleDown
      tags: [Cluster]
      summary: End self-preservation for the instances that are silent now
      security: [{token: ["operator:write"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema:
                type: object
                required: [Accepted, RemovalsHeld]
                properties:
                  Accepted: {type: integer, description: The number of instances.}
                  RemovalsHeld: {oneOf: [{$ref: "#/components/schemas/RemovalHold"}, {type: "null"}]}
              example: {Accepted: 0, RemovalsHeld: null}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/catalog:
    get:
      operationId: streamCatalog
      tags: [Cluster]
      summary: Stream the catalog to another datacenter
      description: The binary format is internal to raftreg. The stream contains what the token may read.
      security: [{token: ["service:read", "node:read"]}]
      parameters:
        - name: name
          in: query
          required: true
          description: The name of this datacenter.
          schema: {type: string}
          example: dc1
        - name: since
          in: query
          description: Resume after this index. `now` returns only the headers, with the current `X-Consul-Index`.
          schema: {type: string}
          example: now
        - name: epoch
          in: query
          description: The epoch of the stream from which `since` came. If it no longer applies, a full copy is sent.
          schema: {type: string}
        - name: partial
          in: query
          description: The receiver accepts updates of single checks. A token that may not read any node then gets 403.
          schema: {$ref: "#/components/schemas/Flag"}
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content: {application/octet-stream: {}}
        "409": {description: This datacenter has another name., content: {text/plain: {}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/openapi.json:
    get:
      operationId: getOpenAPI
      tags: [Cluster]
      summary: Get this document
      security: []
      parameters:
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: object}
              example: {openapi: "3.1.0", info: {title: raftreg, version: "1"}, paths: {}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/members:
    get:
      operationId: listMembers
      tags: [Membership]
      summary: List the members and pending nodes
      description: Returns the leader's view, or with `stale` this node's less detailed one.
      security: [{token: ["operator:read"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/stale"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Membership"}
              example:
                ClusterID: 57dd2596adedf9f3
                Leader: n1
                Index: 38
                Committed: true
                LastIndex: 39
                Members:
                  - ID: n1.4511e660
                    NodeID: 4511e660-7717-3750-3d6b-6510e20b0084
                    Name: n1
                    Address: 127.0.0.1:24351
                    Role: voter
                    Leader: true
                    Connected: true
                    LastContactSeconds: 0.0
                    MatchIndex: 39
                    Lag: 0
                    CaughtUp: true
                  - ID: n2.3f1109b2
                    NodeID: 3f1109b2-842e-f719-3e2e-fe1c6097e508
                    Name: n2
                    Address: 127.0.0.1:28226
                    Role: standby
                    Leader: false
                    Connected: true
                    LastContactSeconds: 0.001
                    MatchIndex: 0
                    Lag: 39
                    CaughtUp: false
                Strangers:
                  - ID: n3.42aa7765
                    NodeID: 42aa7765-9f4f-8f7d-6de8-709d68fee3ac
                    Name: n3
                    Address: 127.0.0.1:25044
                    ConnectedSeconds: 0.039
                Warnings: ["The cluster has one voter, and stops if that node fails."]
                Advice: [n3 is waiting to be added. Run `raftreg operator raft add n3`.]
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/members/add:
    post:
      operationId: addMember
      tags: [Membership]
      summary: Add a pending node
      description: The node becomes a learner, and then a voter once it has caught up.
      security: [{token: ["operator:write"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [Member]
              properties:
                Member: {type: string, description: "A name, ID or Raft address."}
                Standby: {type: boolean, description: Keep the node a learner.}
            example: {Member: n2, Standby: true}
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/MemberChange"}
              example: {Kind: add, Member: n2.3f1109b2, Old: "", Standby: true, Changed: true, Warnings: []}
        "404": {description: There is no such node., content: {text/plain: {}}}
        "409": {description: The change is not safe or not possible now., content: {text/plain: {}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/members/replace:
    post:
      operationId: replaceMember
      tags: [Membership]
      summary: Replace a member with a pending node
      security: [{token: ["operator:write"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [Old]
              properties:
                Old: {type: string, description: "A name, ID or Raft address."}
                New: {type: string, description: Defaults to the pending node with the old member's name.}
                Standby: {type: boolean, description: Defaults to the old member's value.}
                Force: {type: boolean, description: Proceed even if one more failure would then lose the quorum.}
            example: {Old: n2, New: n3}
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/MemberChange"}
              example:
                Kind: replace
                Member: n3.42aa7765
                Old: n2.3f1109b2
                Standby: true
                Changed: true
                Warnings: []
        "404": {description: There is no such node., content: {text/plain: {}}}
        "409": {description: The change is not safe or not possible now., content: {text/plain: {}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/members/promote:
    post:
      operationId: promoteMember
      tags: [Membership]
      summary: Make a learner a voter
      security: [{token: ["operator:write"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [Member]
              properties:
                Member: {type: string, description: "A name, ID or Raft address."}
            example: {Member: n3}
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/MemberChange"}
              example:
                Kind: promote
                Member: n3.42aa7765
                Old: ""
                Standby: false
                Changed: true
                Warnings: ["The cluster has 2 voters, and stops if either fails. Add a third."]
        "404": {description: There is no such node., content: {text/plain: {}}}
        "409": {description: The change is not safe or not possible now., content: {text/plain: {}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/members/remove:
    post:
      operationId: removeMember
      tags: [Membership]
      summary: Remove a member permanently
      description: Its data directory is not deleted.
      security: [{token: ["operator:write"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [Member]
              properties:
                Member: {type: string, description: "A name, ID or Raft address."}
                Force: {type: boolean, description: Proceed even if one more failure would then lose the quorum.}
            example: {Member: n3, Force: true}
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/MemberChange"}
              example:
                Kind: remove
                Member: n3.42aa7765
                Old: ""
                Standby: false
                Changed: true
                Warnings: ["The cluster has one voter, and stops if that node fails."]
        "404": {description: There is no such node., content: {text/plain: {}}}
        "409": {description: The change is not safe or not possible now., content: {text/plain: {}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/services:
    get:
      operationId: listServices
      tags: [Services and sessions]
      summary: Count the instances of each service by status
      security: [{token: ["service:read", "node:read"]}]
      parameters:
        - name: name
          in: query
          description: Only these services. One that does not exist is returned with `Gone`.
          schema: {type: array, items: {type: string}}
          example: [web]
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema:
                type: array
                items:
                  oneOf: [{$ref: "#/components/schemas/ServiceSummary"}, {$ref: "#/components/schemas/MissingService"}]
              example:
                - Name: web
                  Tags: [v1]
                  Passing: 0
                  Warning: 0
                  Critical: 1
                  Nodes: [n1]
                  Index: 10
                  Since: "2026-12-27T08:55:27.416Z"
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/explain/{name}:
    get:
      operationId: explainService
      tags: [Services and sessions]
      summary: Explain why lookups return or omit each instance
      security: [{token: ["service:read", "node:read"]}]
      parameters:
        - {name: name, in: path, required: true, description: The service., schema: {type: string}, example: web}
        - {name: id, in: query, description: Only the instance with this ID., schema: {type: string}}
        - {name: node, in: query, description: Only the instances on this node., schema: {type: string}}
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Explanation"}
              example:
                Service: web
                Summary: "web: 0 of 1 instances in, 1 out (missed-heartbeat)"
                Fault: null
                RemovalsHeld: null
                Instances:
                  - ID: web-1
                    Node: n1
                    Address: 127.0.0.1
                    Port: 8080
                    Verdict: out
                    Weight: 0
                    Since: "2026-12-27T08:55:27.416Z"
                    Reasons:
                      - CheckID: service:web-1
                        Name: Service 'web' check
                        Status: critical
                        Output: ""
                        Since: "2026-12-27T08:55:27.416Z"
                        Cause: missed-heartbeat
                        ProbedBy: null
                        Back: >-
                          the service must send a heartbeat at least every 10m0s: PUT
                          /v1/agent/check/pass/service:web-1
                    RemovalWaitsFor: null
        "404":
          description: No instance matches.
          content:
            application/json:
              schema:
                type: object
                required: [Service, Similar]
                properties:
                  Service: {type: string}
                  Similar: {type: array, items: {type: string}, description: Similar service names or instance IDs.}
                  Rejected: {type: array, items: {$ref: "#/components/schemas/RejectedRegistration"}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/maintenance:
    put:
      operationId: setHostMaintenance
      tags: [Services and sessions]
      summary: Drain the instances of one host, or put them back
      description: The headers `X-Raftreg-Host` and `X-Raftreg-Instances` have the host's address and its number of instances.
      security: [{token: ["node:write"]}]
      parameters:
        - name: enable
          in: query
          required: true
          description: Whether the host is in maintenance.
          schema: {type: string, enum: ["true", "false"]}
          example: "false"
        - name: host
          in: query
          description: The address of the host. Defaults to the sender's.
          schema: {type: string}
          example: 10.0.0.7
        - name: reason
          in: query
          description: Shown with the host's instances.
          schema: {type: string}
      responses:
        "200": {description: Success}
        "409":
          description: The sender's address is unknown, or the feature level is below 12.
          content: {text/plain: {}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/weight:
    put:
      operationId: setWeight
      tags: [Services and sessions]
      summary: Set the weight of one instance
      security: [{token: ["service:write"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/cas"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [Node, Service, ID, Weight]
              properties:
                Node: {type: string}
                Service: {type: string}
                ID: {type: string}
                Weight: {type: integer, minimum: 1, maximum: 65535}
            example: {Node: n1, Service: web, ID: web-1, Weight: 5}
      responses:
        "200":
          description: Success
          content: {application/json: {schema: {type: boolean}, example: true}}
        "404": {description: There is no such instance., content: {text/plain: {}}}
        "409":
          description: The instance changed at the same time, or has the Nacos weight 0.
          content: {text/plain: {}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/targets:
    get:
      operationId: listTargets
      tags: [Services and sessions]
      summary: List scrape targets for Prometheus
      description: For `http_sd_configs`. Works without a leader, but returns 503 until the node has caught up.
      security: [{token: ["service:read", "node:read"]}]
      parameters:
        - name: service
          in: query
          description: The service. Defaults to the raftreg nodes.
          schema: {type: string}
          example: web
        - name: tag
          in: query
          description: Only instances with all of these tags.
          schema: {type: array, items: {type: string}}
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/TargetGroup"}}
              example:
                - targets: ["127.0.0.1:8080"]
                  labels:
                    "__meta_consul_address": 127.0.0.1
                    "__meta_consul_dc": dc1
                    "__meta_consul_health": critical
                    "__meta_consul_node": n1
                    "__meta_consul_service": web
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/locks:
    get:
      operationId: listLocks
      tags: [Services and sessions]
      summary: List the locked keys and their holders
      security: [{token: ["key:read", "session:read"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/Lock"}}
              example:
                - Key: locks/report
                  Session: f3418df7-3de1-4c17-a950-a8d46a9a3b13
                  Name: nightly
                  Node: n1
                  TTL: 10m
                  Token: 9
                  Since: "2026-12-27T08:55:27.464Z"
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/sessions:
    get:
      operationId: listSessions
      tags: [Services and sessions]
      summary: List the sessions and their remaining time
      security: [{token: ["session:read"]}]
      parameters:
        - {name: id, in: query, description: Only these sessions., schema: {type: array, items: {type: string}}}
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/Session"}}
              example:
                - ID: f3418df7-3de1-4c17-a950-a8d46a9a3b13
                  Name: nightly
                  Node: n1
                  TTL: 10m
                  Left: 600.9
                  LockDelay: 15000000000
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/events:
    get:
      operationId: streamEvents
      tags: [Changes]
      summary: Stream changes as server-sent events
      description: |
        Contains the changes that the token may read. Resume at any node with the last `id`.

        | Event | Data | Meaning |
        | --- | --- | --- |
        | `change` | `ChangeMessage` | All changes made by one write |
        | `progress` | `PositionMessage` | The stream is complete up to this `id`. Sent every 5 s. |
        | `cluster` | `ClusterMessage` | The leader, term or membership changed. Requires `agent:read`. |
        | `reset` | `PositionMessage` | Read the full state again, and continue from this `id`. |
      security: [{token: []}]
      parameters:
        - name: since
          in: query
          description: Start after this index, instead of now.
          schema: {type: integer, format: int64}
          example: 1
        - {name: Last-Event-ID, in: header, description: Overrides `since`., schema: {type: integer, format: int64}}
        - name: values
          in: query
          description: Include the values of keys.
          schema: {$ref: "#/components/schemas/Flag"}
        - name: reset
          in: query
          description: If `since` is too old, start with a `reset` event instead of returning 410.
          schema: {$ref: "#/components/schemas/Flag"}
        - $ref: "#/components/parameters/kind"
        - $ref: "#/components/parameters/service"
        - $ref: "#/components/parameters/node"
        - $ref: "#/components/parameters/under"
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content:
            text/event-stream:
              schema: {type: string}
              example: |+
                id: 12
                event: change
                data: {"Index":12,"Changes":[{"Kind":"key","Action":"delete","Key":"app/colour"}],"Time":"2030-01-31T12:00:00.000Z"}

                id: 12
                event: progress
                data: {"Index":12}

        "410":
          description: The node no longer has the changes after `since`.
          content:
            application/json:
              schema:
                type: object
                required: [Oldest, Newest]
                properties:
                  Oldest: {type: integer, format: int64}
                  Newest: {type: integer, format: int64}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/activity:
    get:
      operationId: listActivity
      tags: [Changes]
      summary: List the most recent changes, newest first
      description: >-
        Contains the changes that the token may read. Check updates that left the status unchanged are omitted.
        Without `key`, only the last change of each key is listed.
      security: [{token: []}]
      parameters:
        - name: key
          in: query
          description: Only changes to this key. Overrides the other filters.
          schema: {type: string}
          example: app/colour
        - name: limit
          in: query
          description: The maximum number of changes, up to 1,000.
          schema: {type: integer, default: 200}
        - $ref: "#/components/parameters/kind"
        - $ref: "#/components/parameters/service"
        - $ref: "#/components/parameters/node"
        - $ref: "#/components/parameters/under"
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/Change"}}
              example:
                - Kind: rollout
                  Action: set
                  ID: b7730436-565b-4141-957d-669512b599aa
                  Service: web
                  Status: promoted
                  Reason: "promoted by request: no errors"
                  Keys: [app/colour]
                  Index: 24
                  Time: "2026-12-27T08:55:28.284Z"
                - Kind: key
                  Action: set
                  Key: app/colour
                  Flags: 0
                  Size: 5
                  Session: null
                  Who: ""
                  Why: no errors
                  Index: 24
                  Time: "2026-12-27T08:55:28.284Z"
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/kv/rules:
    get:
      operationId: listRules
      tags: [Key rules]
      summary: List all key rules
      security: [{token: ["operator:read"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/KeyRule"}}
              example: [{Prefix: app/, History: 20, Format: json, Schema: {type: string}, ModifyIndex: 15}]
        default: {$ref: "#/components/responses/Error"}
    put:
      operationId: putRootRule
      tags: [Key rules]
      summary: Set the rule for the empty prefix
      description: Applies to all keys without a more specific rule.
      security: [{token: ["operator:write"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/who"
        - $ref: "#/components/parameters/why"
      requestBody:
        content: {application/json: {schema: {$ref: "#/components/schemas/KeyRuleRequest"}, example: {History: 5}}}
      responses:
        "200":
          description: Success
          content: {application/json: {schema: {$ref: "#/components/schemas/KeyRuleResult"}, example: {Failing: []}}}
        default: {$ref: "#/components/responses/Error"}
    delete:
      operationId: deleteRootRule
      tags: [Key rules]
      summary: Delete the rule for the empty prefix, and its histories
      security: [{token: ["operator:write"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/who"
        - $ref: "#/components/parameters/why"
      responses:
        "200":
          description: Success
          content: {application/json: {schema: {type: boolean}, example: true}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/kv/rules/{prefix}:
    get:
      operationId: listRulesByPrefix
      tags: [Key rules]
      summary: List the key rules whose prefix begins with this one
      security: [{token: ["operator:read"]}]
      parameters:
        - $ref: "#/components/parameters/prefix"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/KeyRule"}}
              example: [{Prefix: app/, History: 20, Format: json, Schema: {type: string}, ModifyIndex: 15}]
        default: {$ref: "#/components/responses/Error"}
    put:
      operationId: putRule
      tags: [Key rules]
      summary: Set the rule for a prefix
      description: A key follows the rule with the longest matching prefix.
      security: [{token: ["operator:write"]}]
      parameters:
        - $ref: "#/components/parameters/prefix"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/cas"
        - $ref: "#/components/parameters/who"
        - $ref: "#/components/parameters/why"
      requestBody:
        content:
          application/json:
            schema: {$ref: "#/components/schemas/KeyRuleRequest"}
            example: {History: 20, Format: json, Schema: {type: string}}
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/KeyRuleResult"}
              example:
                Failing:
                  - {Key: app/size, Error: "invalid value for key \"app/size\": at /: 1 is not of type \"string\""}
        default: {$ref: "#/components/responses/Error"}
    delete:
      operationId: deleteRule
      tags: [Key rules]
      summary: Delete the rule for a prefix, and its histories
      security: [{token: ["operator:write"]}]
      parameters:
        - $ref: "#/components/parameters/prefix"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/cas"
        - $ref: "#/components/parameters/who"
        - $ref: "#/components/parameters/why"
      responses:
        "200":
          description: Success
          content: {application/json: {schema: {type: boolean}, example: true}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/kv/validate:
    post:
      operationId: validateValues
      tags: [Key rules]
      summary: Check values against the rules without writing
      security: [{token: ["key:read"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [Changes]
              properties:
                Changes:
                  type: array
                  items: {$ref: "#/components/schemas/ProposedValue"}
                  description: Up to 128, each with either `Base64` or `Delete`.
            example: {Changes: [{Key: app/colour, Base64: NDI=}]}
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/Validation"}}
              example:
                - Key: app/colour
                  Error: "invalid value for key \"app/colour\": at /: 42 is not of type \"string\""
                  Writable: true
                  History: 20
                  Staged: false
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/kv/history/{key}:
    get:
      operationId: getHistory
      tags: [History]
      summary: List the versions of a key or prefix, newest first
      description: Returns an array for a key, and an object with `recurse`.
      security: [{token: ["key:read"]}]
      parameters:
        - name: since
          in: query
          description: Only versions after this point. An index, an RFC 3339 time, or an age such as `1h`.
          schema: {type: string}
        - name: limit
          in: query
          description: The maximum number of versions.
          schema: {type: integer, minimum: 1, maximum: 10000, default: 1000}
        - $ref: "#/components/parameters/key"
        - $ref: "#/components/parameters/recurse"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema:
                oneOf:
                  - {type: array, items: {$ref: "#/components/schemas/Version"}}
                  - $ref: "#/components/schemas/PrefixHistory"
              example:
                - Index: 17
                  Time: "2026-12-27T08:55:28.034Z"
                  Kind: set
                  Who: ""
                  AccessorID: ""
                  Why: ""
                  From: 127.0.0.1
                  Flags: 0
                  Deleted: false
                  Value: ImJsdWUi
                - Index: 16
                  Time: "2026-12-27T08:55:28.023Z"
                  Kind: set
                  Who: ""
                  AccessorID: ""
                  Why: ""
                  From: 127.0.0.1
                  Flags: 0
                  Deleted: false
                  Value: ImdyZWVuIg==
        "404": {description: "The key has no history, or the prefix has no rule.", content: {text/plain: {}}}
        default: {$ref: "#/components/responses/Error"}
    delete:
      operationId: purgeHistory
      tags: [History]
      summary: Purge the earlier versions of a key or prefix
      description: The event stream then omits the purged values too.
      security: [{token: ["operator:write"]}]
      parameters:
        - $ref: "#/components/parameters/key"
        - $ref: "#/components/parameters/recurse"
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content: {application/json: {schema: {type: boolean}, example: true}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/kv/value/{key}:
    get:
      operationId: getValue
      tags: [History]
      summary: Read an earlier value, or the value for an instance in a rollout
      description: Without `at` and `instance`, this is the same as `GET /v1/kv/{key}`. They cannot be combined.
      security: [{token: ["key:read"]}]
      parameters:
        - name: at
          in: query
          description: The point to read. An index, an RFC 3339 time, or an age such as `1h`.
          schema: {type: string}
        - name: instance
          in: query
          description: Return the values for the instance with this ID, and record that it has fetched them.
          schema: {type: string}
          example: web-1
        - name: peek
          in: query
          description: With `instance`, do not record a fetch.
          schema: {$ref: "#/components/schemas/Flag"}
        - name: confirm
          in: query
          description: >-
            With `instance`, record a fetch of the previous response, identified by `index`, instead of this one.
          schema: {$ref: "#/components/schemas/Flag"}
        - name: rejected
          in: query
          description: With `confirm`, the keys that the client could not apply.
          schema: {type: array, items: {type: string}}
        - name: raw
          in: query
          description: Return only the value of one key.
          schema: {$ref: "#/components/schemas/Flag"}
        - $ref: "#/components/parameters/key"
        - $ref: "#/components/parameters/recurse"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/Entry"}}
              example: [{LockIndex: 0, Key: app/colour, Flags: 0, Value: ImJsdWUi, CreateIndex: 16, ModifyIndex: 17}]
            text/plain: {schema: {type: string}, example: "\"blue\""}
        "404": {description: There is no such key., content: {text/plain: {}}}
        "410":
          description: A history does not go back that far.
          content: {application/json: {schema: {$ref: "#/components/schemas/HistoryGone"}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/kv/diff/{key}:
    get:
      operationId: getDiff
      tags: [History]
      summary: Compare a key or prefix at two points
      security: [{token: ["key:read"]}]
      parameters:
        - name: from
          in: query
          description: >-
            An index, an RFC 3339 time, or an age such as `1h`. Defaults to just before the last change up to `to`.
          schema: {type: string}
        - name: to
          in: query
          description: An index, an RFC 3339 time, or an age such as `1h`. Defaults to now.
          schema: {type: string}
        - $ref: "#/components/parameters/key"
        - $ref: "#/components/parameters/recurse"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Diff"}
              example:
                From: 16
                To: 17
                Incomplete: []
                IncompleteCount: 0
                Changes:
                  - Key: app/colour
                    Before:
                      Index: 16
                      Time: "2026-12-27T08:55:28.023Z"
                      Kind: set
                      Who: ""
                      AccessorID: ""
                      Why: ""
                      From: 127.0.0.1
                      Flags: 0
                      Deleted: false
                      Value: ImdyZWVuIg==
                    After:
                      Index: 17
                      Time: "2026-12-27T08:55:28.034Z"
                      Kind: set
                      Who: ""
                      AccessorID: ""
                      Why: ""
                      From: 127.0.0.1
                      Flags: 0
                      Deleted: false
                      Value: ImJsdWUi
        "404": {description: The key has no rule or no history., content: {text/plain: {}}}
        "410":
          description: A history does not go back that far.
          content: {application/json: {schema: {$ref: "#/components/schemas/HistoryGone"}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/kv/rollback/preview:
    post:
      operationId: previewRollback
      tags: [History]
      summary: List what a rollback would change
      description: Fails as the rollback would. Send the returned `Index` as `UnchangedSince` to reject later changes.
      security: [{token: ["key:write"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
      requestBody:
        required: true
        content:
          application/json: {schema: {$ref: "#/components/schemas/RollbackRequest"}, example: {Key: app/colour}}
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/RollbackPreview"}
              example:
                Index: 17
                AbortedRollouts: []
                Skipped: []
                SkippedCount: 0
                Changes:
                  - Key: app/colour
                    Before:
                      Index: 17
                      Time: "2026-12-27T08:55:28.034Z"
                      Kind: set
                      Who: ""
                      AccessorID: ""
                      Why: ""
                      From: 127.0.0.1
                      Flags: 0
                      Deleted: false
                      Value: ImJsdWUi
                    After:
                      Index: 16
                      Time: "2026-12-27T08:55:28.023Z"
                      Kind: set
                      Who: ""
                      AccessorID: ""
                      Why: ""
                      From: 127.0.0.1
                      Flags: 0
                      Deleted: false
                      Value: ImdyZWVuIg==
        "404": {description: "There is no rule, or no such version.", content: {text/plain: {}}}
        "409":
          description: Keys have changed in the meantime, or the rollback is not possible now.
          content:
            application/json: {schema: {$ref: "#/components/schemas/StaleKeys"}}
            text/plain: {schema: {type: string}}
        "410":
          description: A history does not go back that far.
          content: {application/json: {schema: {$ref: "#/components/schemas/HistoryGone"}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/kv/rollback:
    post:
      operationId: rollBack
      tags: [History]
      summary: Restore earlier values as one new write
      security: [{token: ["key:write"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/who"
        - $ref: "#/components/parameters/why"
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/RollbackRequest"}
            example: {Key: app/colour, Why: poor contrast}
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Rollback"}
              example: {Index: 18, Keys: [app/colour], AbortedRollouts: []}
        "404": {description: "There is no rule, or no such version.", content: {text/plain: {}}}
        "409":
          description: Keys have changed in the meantime, or the rollback is not possible now.
          content:
            application/json: {schema: {$ref: "#/components/schemas/StaleKeys"}}
            text/plain: {schema: {type: string}}
        "410":
          description: A history does not go back that far.
          content: {application/json: {schema: {$ref: "#/components/schemas/HistoryGone"}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/kv/rollouts:
    get:
      operationId: listRollouts
      tags: [Rollouts]
      summary: List the rollouts, newest first
      security: [{token: ["key:read", "service:read"]}]
      parameters:
        - {name: service, in: query, description: Only rollouts to this service., schema: {type: string}}
        - {name: key, in: query, description: Only rollouts that change this key., schema: {type: string}}
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/Rollout"}}
              example:
                - ID: 09940db4-3153-4d36-b778-f4d53e638a92
                  Service: web
                  Status: running
                  Reason: ""
                  Instances: [web-1]
                  Percent: 50
                  Steps: []
                  Keys: [app/colour]
                  Who: ""
                  Why: new theme
                  Wait: 5m0s
                  Grace: 3s
                  CreateIndex: 19
                  ModifyIndex: 19
                  Waiting: all instances have the new values and are healthy; promote or abort the rollout
        default: {$ref: "#/components/responses/Error"}
    post:
      operationId: startRollout
      tags: [Rollouts]
      summary: Give new values to some instances of a service
      security: [{token: ["key:write", "service:read"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/who"
        - $ref: "#/components/parameters/why"
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/RolloutRequest"}
            example: {Service: web, Percent: 50, Changes: [{Key: app/colour, Value: "\"red\""}], Why: new theme}
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Rollout"}
              example:
                ID: 09940db4-3153-4d36-b778-f4d53e638a92
                Service: web
                Status: running
                Reason: ""
                Instances: [web-1]
                Percent: 50
                Steps: []
                Keys: [app/colour]
                Who: ""
                Why: new theme
                Wait: 5m0s
                Grace: 3s
                CreateIndex: 19
                ModifyIndex: 19
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/kv/rollouts/{id}:
    get:
      operationId: getRollout
      tags: [Rollouts]
      summary: Get a rollout and the progress of its instances
      security: [{token: ["key:read", "service:read"]}]
      parameters:
        - $ref: "#/components/parameters/id"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Rollout"}
              example:
                ID: 09940db4-3153-4d36-b778-f4d53e638a92
                Service: web
                Status: running
                Reason: ""
                Instances: [web-1]
                Percent: 50
                Steps: []
                Keys: [app/colour]
                Who: ""
                Why: new theme
                Wait: 5m0s
                Grace: 3s
                CreateIndex: 19
                ModifyIndex: 19
                Waiting: all instances have the new values and are healthy; promote or abort the rollout
                Changes: [{Key: app/colour, Base64: InJlZCI=}]
                Targets:
                  - Instance: web-1
                    ID: web-1
                    Address: 127.0.0.1
                    Version: 19
                    FetchedAt: "2026-12-27T08:55:28.170Z"
                    Health: healthy
                    Waiting: ""
        "404": {description: There is no such rollout., content: {text/plain: {}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/kv/rollouts/{id}/promote:
    post:
      operationId: promoteRollout
      tags: [Rollouts]
      summary: Write the new values for all readers
      security: [{token: ["key:write", "service:read"]}]
      parameters:
        - $ref: "#/components/parameters/id"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/who"
        - $ref: "#/components/parameters/why"
      requestBody:
        content: {application/json: {schema: {$ref: "#/components/schemas/Author"}, example: {Why: no errors}}}
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Rollout"}
              example:
                ID: b7730436-565b-4141-957d-669512b599aa
                Service: web
                Status: promoted
                Reason: "promoted by request: no errors"
                Instances: [web-1]
                Percent: 50
                Steps: []
                Keys: [app/colour]
                Who: ""
                Why: new theme
                Wait: 5m0s
                Grace: 3s
                CreateIndex: 22
                ModifyIndex: 24
        "404": {description: There is no such rollout., content: {text/plain: {}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/kv/rollouts/{id}/abort:
    post:
      operationId: abortRollout
      tags: [Rollouts]
      summary: Return the instances to the previous values
      security: [{token: ["key:write", "service:read"]}]
      parameters:
        - $ref: "#/components/parameters/id"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/who"
        - $ref: "#/components/parameters/why"
      requestBody:
        content: {application/json: {schema: {$ref: "#/components/schemas/Author"}, example: {Why: too many errors}}}
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Rollout"}
              example:
                ID: 09940db4-3153-4d36-b778-f4d53e638a92
                Service: web
                Status: aborted
                Reason: "aborted by request: too many errors"
                Instances: [web-1]
                Percent: 50
                Steps: []
                Keys: [app/colour]
                Who: ""
                Why: new theme
                Wait: 5m0s
                Grace: 3s
                CreateIndex: 19
                ModifyIndex: 21
        "404": {description: There is no such rollout., content: {text/plain: {}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/acl:
    get:
      operationId: getACLSummary
      tags: [Security]
      summary: Get the ACL mode
      security: []
      parameters:
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/ACLSummary"}
              example: {Mode: deny, Minimum: "off", Bootstrapped: true, ResetIndex: 46}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/acl/mode:
    put:
      operationId: setACLMode
      tags: [Security]
      summary: Set the ACL mode
      description: >-
        Requires a token even while ACLs are disabled. `PUT /v1/acl/bootstrap?mode=allow` creates the first one.
      security: [{token: ["acl:write"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
      requestBody:
        required: true
        content:
          application/json:
            schema: {type: object, required: [Mode], properties: {Mode: {type: string, enum: ["off", allow, deny]}}}
            example: {Mode: deny}
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/ACLSummary"}
              example: {Mode: deny, Minimum: "off", Bootstrapped: true, ResetIndex: 46}
        "409": {description: The mode is lower than a member's `acl` setting., content: {text/plain: {}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/acl/allowed:
    get:
      operationId: checkPermissions
      tags: [Security]
      summary: Check whether the request's token has permissions
      security: [{token: []}]
      parameters:
        - name: permission
          in: query
          description: "`RESOURCE:read` or `RESOURCE:write`, optionally followed by `:NAME`."
          schema: {type: array, items: {type: string}}
          example: ["key:write:app/colour"]
        - name: lookup-dc
          in: query
          description: |
            Check the permissions for a lookup in this node's copy of that linked datacenter, since a policy may be
            limited to some datacenters. With `*`, a permission in any datacenter is enough, and a remote catalog node
            is named as in such a lookup: `host-7.dc2`. A name that is not linked means the local datacenter.
          schema: {type: string}
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: object, additionalProperties: {type: boolean}}
              example: {"key:write:app/colour": true}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/acl/missing:
    get:
      operationId: listMissingPermissions
      tags: [Security]
      summary: List the permissions that requests to this node lacked, newest first
      security: [{token: ["acl:read"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/MissingPermission"}}
              example:
                - Node: n1
                  Who: 127.0.0.1
                  AccessorID: 00000000-0000-0000-0000-000000000002
                  Needs: key:write "app/colour"
                  Count: 1
                  Last: "2026-12-27T08:55:32Z"
        default: {$ref: "#/components/responses/Error"}
    delete:
      operationId: clearMissingPermissions
      tags: [Security]
      summary: Clear this node's list of missing permissions
      security: [{token: ["acl:write"]}]
      parameters:
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/mesh/rotate:
    post:
      operationId: rotateMeshRoot
      tags: [Security]
      summary: Add a root certificate with a new key
      security: [{token: ["operator:write"]}]
      parameters:
        - name: revoke
          in: query
          description: Drop the previous roots immediately.
          schema: {type: boolean, default: false}
        - $ref: "#/components/parameters/dc"
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Roots"}
              example:
                ActiveRootID: 40:9e:71:19:0c:8b:ff:8b:f6:0d:b6:28:71:f4:37:6c:57:49:bc:f8
                TrustDomain: 6568399e-6ccf-49e4-85fa-4a9a564ef18a.consul
                Roots:
                  - ID: 40:9e:71:19:0c:8b:ff:8b:f6:0d:b6:28:71:f4:37:6c:57:49:bc:f8
                    Name: Consul CA Root Cert
                    SerialNumber: 2
                    SigningKeyID: fe:e0:31:b2:6d:6b:24:51:2c:f4:7e:2c:bc:c5:9d:42:96:43:c4:e1
                    ExternalTrustDomain: 6568399e-6ccf-49e4-85fa-4a9a564ef18a
                    NotBefore: "2026-12-27T08:50:28Z"
                    NotAfter: "2036-12-27T08:55:28Z"
                    RootCert: -----BEGIN CERTIFICATE-----...
                    IntermediateCerts: ["-----BEGIN CERTIFICATE-----..."]
                    Active: true
                    PrivateKeyType: ec
                    PrivateKeyBits: 256
                    CreateIndex: 29
                    ModifyIndex: 30
        "409": {description: "The mesh is not enabled, or another request changed the CA.", content: {text/plain: {}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/raftreg/mesh/mode/{name}:
    put:
      operationId: setIntentionMode
      tags: [Security]
      summary: Enforce the intentions of a service, or only log what they deny
      security: [{token: ["intention:write"]}]
      parameters:
        - {name: name, in: path, required: true, description: The destination., schema: {type: string}, example: web}
        - $ref: "#/components/parameters/cas"
        - $ref: "#/components/parameters/dc"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [Mode]
              properties:
                Mode: {type: string, enum: [audit, enforce]}
            example: {Mode: audit}
      responses:
        "200":
          description: Success
          content:
            application/json:
              schema: {type: boolean}
              example: true
        default: {$ref: "#/components/responses/Error"}

components:
  securitySchemes:
    token: {type: http, scheme: bearer, description: An ACL token's secret. The header `X-Consul-Token` works too.}
  parameters:
    cas:
      name: cas
      in: query
      description: Return 409 unless the record has this `ModifyIndex`. With 0, the record must not exist.
      schema: {type: integer, minimum: 0}
    dc: {name: dc, in: query, description: Forward the request to this linked datacenter., schema: {type: string}}
    index:
      name: index
      in: query
      description: Block until `X-Consul-Index` exceeds this index.
      schema: {type: integer, format: int64}
    wait: {name: wait, in: query, description: The longest time to block., schema: {type: string, default: "5m"}}
    stale:
      name: stale
      in: query
      description: Read this node's state without contacting the leader.
      schema: {$ref: "#/components/schemas/Flag"}
    consistent:
      name: consistent
      in: query
      description: Require a linearizable read.
      schema: {$ref: "#/components/schemas/Flag"}
    recurse:
      name: recurse
      in: query
      description: Treat the key as a prefix.
      schema: {$ref: "#/components/schemas/Flag"}
    kind:
      name: kind
      in: query
      description: Only changes of these kinds.
      schema: {type: array, items: {$ref: "#/components/schemas/ChangeKind"}}
    service:
      name: service
      in: query
      description: Only changes to these services.
      schema: {type: array, items: {type: string}}
    node:
      name: node
      in: query
      description: Only changes to these nodes.
      schema: {type: array, items: {type: string}}
    under:
      name: under
      in: query
      description: Only keys with these prefixes. Combined with `service` or `node`, a change must match either.
      schema: {type: array, items: {type: string}}
    key:
      name: key
      in: path
      required: true
      description: The key, which may contain slashes.
      schema: {type: string}
      example: app/colour
    prefix:
      name: prefix
      in: path
      required: true
      description: The key prefix, which may contain slashes.
      schema: {type: string}
      example: app/
    id:
      name: id
      in: path
      required: true
      description: The rollout's ID.
      schema: {type: string}
      example: 40888155-fb25-439f-ad90-62f67bd2a221
    who:
      name: X-Raftreg-Who
      in: header
      description: The author, in percent-encoded UTF-8. A token's description overrides it.
      schema: {type: string}
    why:
      name: X-Raftreg-Why
      in: header
      description: The reason, in percent-encoded UTF-8.
      schema: {type: string}
  responses:
    Error:
      description: An error message. For a 403, the header `X-Raftreg-Missing` names the missing permission.
      content: {text/plain: {schema: {type: string}, example: Permission denied}}
  schemas:
    Status:
      type: object
      required:
        [Node, NodeID, Version, ClusterID, Role, Term, Leader, LeaderContactSeconds, Ready, CaughtUp, CommitIndex,
         AppliedIndex, LastIndex, DurableIndex, SnapshotIndex, StateIndex, MembersIndex, Removed, FeatureLevel,
         KnownLevels, TooOld, CertificateExpires, Peers, Strangers, Advice, Warnings, Notes]
      properties:
        Node: {type: string}
        NodeID: {type: string}
        Version: {type: string}
        ClusterID: {type: string}
        Role: {type: string, description: "This node's Raft role, such as `leader` or `follower`."}
        Term: {type: integer, format: int64}
        Leader: {type: [string, "null"]}
        LeaderContactSeconds: {type: number}
        Ready: {type: boolean, description: The result of `/readyz`.}
        CaughtUp: {type: boolean, description: Whether this node's state has been complete since it started.}
        CommitIndex: {type: integer, format: int64}
        AppliedIndex: {type: integer, format: int64}
        LastIndex: {type: integer, format: int64}
        DurableIndex: {type: integer, format: int64}
        SnapshotIndex: {type: integer, format: int64}
        StateIndex:
          type: integer
          format: int64
          description: The index that clients see. The other indexes are positions in the Raft log.
        MembersIndex: {type: integer, format: int64}
        Removed: {type: boolean}
        FeatureLevel: {type: integer}
        KnownLevels:
          type: array
          items: {type: integer}
          description: The lowest and the highest feature level that this release supports.
        TooOld: {type: string, description: "Empty, unless the cluster has data that this release cannot read."}
        CertificateExpires:
          type: [string, "null"]
          format: date-time
          description: The expiry of the HTTPS certificate.
        Peers: {type: array, items: {$ref: "#/components/schemas/Peer"}}
        Strangers: {type: array, items: {$ref: "#/components/schemas/PendingNode"}}
        Advice: {type: array, items: {type: string}}
        Warnings: {type: array, items: {type: string}}
        Notes:
          type: array
          items: {$ref: "#/components/schemas/Note"}
          description: "`Advice` and `Warnings` with stable IDs."
        StateDigest: {type: string, description: Only with `digest`.}

    Peer:
      type: object
      required: [ID, Name, Address, HTTP, HTTPS, Voter, Role, Connected, LastContactSeconds, KnownLevels, Lag]
      properties:
        ID: {type: string}
        Name: {type: string}
        Address: {type: string, description: The Raft address.}
        HTTP: {type: [string, "null"]}
        HTTPS: {type: [string, "null"]}
        Voter: {type: boolean}
        Role: {type: string, enum: [voter, learner, standby]}
        Connected: {type: boolean}
        LastContactSeconds: {type: [number, "null"]}
        KnownLevels: {type: [array, "null"], items: {type: integer}}
        Lag: {type: [integer, "null"], format: int64, description: In log entries. Null except at the leader.}

    PendingNode:
      type: object
      required: [ID, NodeID, Name, Address, ConnectedSeconds]
      properties:
        ID: {type: string}
        NodeID: {type: string}
        Name: {type: string}
        Address: {type: string}
        ConnectedSeconds: {type: number}

    Note:
      type: object
      required: [ID, Text, Values]
      properties:
        ID: {type: string}
        Text: {type: string}
        Values: {type: object}

    Cluster:
      type: object
      required:
        [Leader, Term, CommitIndex, LastIndex, Members, Samples, Elections, CaughtUp, ClockSkewSeconds, RemovalsHeld]
      properties:
        Leader: {type: [string, "null"]}
        Term: {type: integer, format: int64}
        CommitIndex: {type: integer, format: int64}
        LastIndex: {type: integer, format: int64}
        Members: {type: array, items: {$ref: "#/components/schemas/ClusterMember"}}
        Samples:
          type: array
          items: {$ref: "#/components/schemas/Sample"}
          description: One per second, oldest first.
        Elections: {type: array, items: {$ref: "#/components/schemas/Election"}}
        CaughtUp: {type: boolean}
        ClockSkewSeconds: {type: number}
        RemovalsHeld: {oneOf: [{$ref: "#/components/schemas/RemovalHold"}, {type: "null"}]}

    ClusterMember:
      type: object
      required: [Name, Role, Alive, Lag, Version, SnapshotIndex, DiskFree, HTTP, HTTPS]
      properties:
        Name: {type: string}
        Role: {type: string, enum: [voter, learner, standby]}
        Alive: {type: boolean}
        Lag: {type: [integer, "null"], format: int64}
        Version: {type: [string, "null"]}
        SnapshotIndex: {type: [integer, "null"], format: int64}
        DiskFree: {type: [integer, "null"], format: int64, description: In bytes.}
        HTTP: {type: [string, "null"]}
        HTTPS: {type: [string, "null"]}

    Sample:
      type: object
      required: [Time, Writes, CommitP50Ms, CommitP99Ms, Lag, Lags]
      properties:
        Time: {type: string, format: date-time}
        Writes: {type: number, description: Writes per second.}
        CommitP50Ms: {type: [number, "null"]}
        CommitP99Ms: {type: [number, "null"]}
        Lag: {type: [integer, "null"], format: int64, description: The largest of `Lags`.}
        Lags:
          type: object
          additionalProperties: {type: integer, format: int64}
          description: By member, in log entries.

    Election:
      type: object
      required: [Time, Term, Leader, Before, GapMs]
      properties:
        Time: {type: string, format: date-time}
        Term: {type: integer, format: int64}
        Leader: {type: string}
        Before: {type: [string, "null"], description: The previous leader.}
        GapMs: {type: [integer, "null"], format: int64, description: The time without a leader.}

    RemovalHold:
      type: object
      required: [Silent, Instances, Text]
      properties:
        Silent: {type: integer, description: The number of instances that self-preservation retains.}
        Instances: {type: integer, description: The number of instances with a TTL or a probe.}
        Text: {type: string}

    Doctor:
      type: object
      required:
        [Node, Version, FeatureLevel, Leader, CaughtUp, NotMember, CommitIndex, AppliedIndex, Settings, HasClusterKey,
         ElectionSeconds, LateSeconds, RoundSeconds, SyncSeconds, DiskFree, DiskUsage, InodesFree, StateBytes,
         StateQuota, StateQuotaNode, Largest, OpenFilesMax, ClientConnections, ClientConnectionsMax, Shed, Names, DNS,
         Critical, Unreachable, Flapping, RemovalsHeld, XDS, MeshOpen, Datacenters, DatacenterWarnings, Time]
      properties:
        Node: {type: string}
        Version: {type: string}
        FeatureLevel: {type: integer}
        Leader: {type: [string, "null"]}
        CaughtUp: {type: boolean}
        NotMember: {type: [string, "null"], description: Why this node is not a member.}
        Notes: {type: array, items: {$ref: "#/components/schemas/Note"}, description: As in the status with `links`.}
        CommitIndex: {type: integer, format: int64}
        AppliedIndex: {type: integer, format: int64}
        Settings: {type: object, description: "The node's settings, by name."}
        HasClusterKey: {type: boolean}
        ElectionSeconds: {type: number}
        LateSeconds: {type: number, description: How late the node's timers fire.}
        RoundSeconds: {type: [number, "null"], description: The median latency of a consistent read.}
        SyncSeconds: {type: [number, "null"], description: The latency of a write to disk.}
        DiskFree: {type: [integer, "null"], format: int64, description: In bytes.}
        DiskUsage:
          type: [number, "null"]
          description: The share of the disk that is used or reserved. At 1, the disk is low.
        InodesFree: {type: [integer, "null"], format: int64}
        StateBytes: {type: integer, format: int64}
        StateQuota: {type: [integer, "null"], format: int64}
        StateQuotaNode: {type: [string, "null"], description: The node that determines the quota.}
        Largest: {type: array, items: {$ref: "#/components/schemas/SpaceConsumer"}}
        OpenFilesMax: {type: integer, format: int64}
        ClientConnections: {type: integer, format: int64}
        ClientConnectionsMax: {type: [integer, "null"], format: int64}
        Shed: {$ref: "#/components/schemas/ShedRequests"}
        Unreachable: {$ref: "#/components/schemas/UnreachableChecks"}
        Names:
          type: object
          additionalProperties: {$ref: "#/components/schemas/NameLookup"}
          description: DNS lookups of the other members' host names.
        DNS: {oneOf: [{$ref: "#/components/schemas/DNSCheck"}, {type: "null"}]}
        Critical: {type: array, items: {$ref: "#/components/schemas/CriticalCheck"}}
        Flapping: {type: array, items: {$ref: "#/components/schemas/FlappingCheck"}}
        RemovalsHeld: {oneOf: [{$ref: "#/components/schemas/RemovalHold"}, {type: "null"}]}
        XDS: {$ref: "#/components/schemas/XDSProblems"}
        Hosts:
          type: object
          description: Problems of application hosts, by kind.
          additionalProperties:
            type: object
            required: [Count, Names]
            properties:
              Count: {type: integer}
              Names: {type: array, items: {type: string}}
        MeshOpen: {type: boolean, description: Whether any client can get a certificate for any service.}
        Datacenters: {type: array, items: {$ref: "#/components/schemas/DatacenterLink"}}
        DatacenterWarnings: {type: array, items: {type: string}}
        Time: {type: number, description: "This node's clock, in Unix seconds."}
        Findings: {type: array, items: {$ref: "#/components/schemas/Finding"}, description: Only with `findings`.}

    SpaceConsumer:
      type: object
      required: [Kind, Name, Bytes, Text]
      properties:
        Kind: {type: string}
        Name: {type: string}
        Bytes: {type: integer, format: int64}
        Text: {type: string}

    UnreachableChecks:
      type: object
      description: The checks whose targets this node cannot reach although another member can, and some of their services.
      required: [Checks, Services]
      properties:
        Checks: {type: integer}
        Services: {type: array, items: {type: string}}

    ShedRequests:
      type: object
      required: [Requests, SecondsAgo]
      properties:
        Requests: {type: integer, format: int64, description: The number of reads rejected because of overload.}
        SecondsAgo: {type: [number, "null"]}

    NameLookup:
      type: object
      required: [Seconds, Error]
      properties:
        Seconds: {type: number}
        Error: {type: [string, "null"]}

    DNSCheck:
      type: object
      required: [Address, Error]
      properties:
        Address: {type: string}
        Error: {type: [string, "null"]}

    CriticalCheck:
      type: object
      required: [Since, Node, CheckID, Service, DeregisterSeconds]
      properties:
        Since: {type: number, description: In Unix seconds.}
        Node: {type: string}
        CheckID: {type: string}
        Service: {type: string}
        DeregisterSeconds: {type: number}

    FlappingCheck:
      type: object
      required: [Node, CheckID, Service, Changes]
      properties:
        Node: {type: string}
        CheckID: {type: string}
        Service: {type: string}
        Changes: {type: integer, description: Status changes in the last 10 minutes.}

    XDSProblems:
      type: object
      properties:
        Skipped:
          type: array
          items: {$ref: "#/components/schemas/XDSSkipped"}
          description: Configuration that xDS clients do not get.
        Rejected:
          type: array
          items: {$ref: "#/components/schemas/XDSRejection"}
          description: Updates that xDS clients rejected (NACKs).
        NotEnforcing:
          type: array
          items: {type: string}
          description: The services in audit mode. Omitted if there are none.
        PlainText:
          type: array
          items: {$ref: "#/components/schemas/XDSSkipped"}
          description: Strict services whose calls may use plain text. Omitted if there are none.

    XDSSkipped:
      type: object
      required: [Service, Problem]
      properties:
        Service: {type: string}
        Problem: {type: string}

    XDSRejection:
      type: object
      required: [Client, Type, Message]
      properties:
        Client: {type: string}
        Type: {type: string}
        Message: {type: string}

    Finding:
      type: object
      required: [ID, Level, Node, What, Why, Fix]
      properties:
        ID: {type: string}
        Level: {type: string, enum: [note, warning, error]}
        Node: {type: [string, "null"]}
        What: {type: string}
        Why: {type: string}
        Fix: {type: string}

    DatacenterLink:
      type: object
      required: [Name, State, Address, Index, AgeMs, RoundTripMs, Instances, Bytes, Error, Warnings]
      properties:
        Name: {type: string}
        State: {type: string, enum: [up, down, copying]}
        Address: {type: string}
        Index: {type: integer, format: int64, description: The other datacenter's index that the copy has reached.}
        AgeMs:
          type: [integer, "null"]
          format: int64
          description: The time since the copy was last known to be complete.
        RoundTripMs: {type: [number, "null"]}
        Instances: {type: integer, format: int64}
        Bytes: {type: integer, format: int64}
        Error: {type: string}
        Warnings: {type: array, items: {type: string}}

    Compaction:
      type: object
      required: [Nodes]
      properties:
        Nodes: {type: array, items: {$ref: "#/components/schemas/NodeCompaction"}}

    NodeCompaction:
      type: object
      required: [Node, Error, BytesBefore, BytesAfter]
      properties:
        Node: {type: string}
        Error: {type: [string, "null"]}
        BytesBefore: {type: integer, format: int64}
        BytesAfter: {type: integer, format: int64}

    Membership:
      type: object
      required: [ClusterID, Leader, Index, Committed, LastIndex, Members, Strangers, Warnings, Advice]
      properties:
        ClusterID: {type: string}
        Leader: {type: [string, "null"]}
        Index: {type: integer, format: int64, description: The position of this membership in the Raft log.}
        Committed: {type: boolean}
        LastIndex: {type: integer, format: int64}
        Members: {type: array, items: {$ref: "#/components/schemas/Member"}}
        Strangers:
          type: array
          items: {$ref: "#/components/schemas/PendingNode"}
          description: Nodes that are connected, but are not members.
        Warnings: {type: array, items: {type: string}}
        Advice: {type: array, items: {type: string}}

    Member:
      type: object
      required: [ID, NodeID, Name, Address, Role, Leader, Connected, LastContactSeconds, MatchIndex, Lag, CaughtUp]
      properties:
        ID: {type: string}
        NodeID: {type: string}
        Name: {type: string}
        Address: {type: string}
        Role: {type: string, enum: [voter, learner, standby]}
        Leader: {type: boolean}
        Connected: {type: boolean}
        LastContactSeconds: {type: [number, "null"]}
        MatchIndex: {type: [integer, "null"], format: int64}
        Lag: {type: [integer, "null"], format: int64}
        CaughtUp: {type: [boolean, "null"]}

    MemberChange:
      type: object
      required: [Kind, Member, Old, Standby, Changed, Warnings]
      properties:
        Kind: {type: string, enum: [add, promote, remove, replace]}
        Member: {type: string, description: The member's ID.}
        Old: {type: string, description: The ID of the replaced member.}
        Standby: {type: boolean}
        Changed: {type: boolean, description: False if nothing had to change.}
        Warnings: {type: array, items: {type: string}}

    ServiceSummary:
      type: object
      required: [Name, Tags, Passing, Warning, Critical, Nodes, Index, Since]
      properties:
        Name: {type: string}
        Tags: {type: array, items: {type: string}}
        Passing: {type: integer}
        Warning: {type: integer}
        Critical: {type: integer}
        Maintenance: {type: integer, description: "How many of the critical instances are in maintenance, if any."}
        Unknown: {type: integer, description: "How many of the passing instances are pods whose Kubernetes sync has failed, if any."}
        Nodes: {type: array, items: {type: string}}
        Index: {type: integer, format: int64}
        Since: {type: [string, "null"], format: date-time, description: When the worst current status began.}

    MissingService:
      type: object
      required: [Name, Gone]
      properties:
        Name: {type: string}
        Gone: {type: boolean}

    Explanation:
      type: object
      required: [Service, Summary, Fault, RemovalsHeld, Instances]
      properties:
        Service: {type: string}
        Summary: {type: string}
        Fault: {oneOf: [{$ref: "#/components/schemas/Fault"}, {type: "null"}]}
        Rejected:
          type: array
          items: {$ref: "#/components/schemas/RejectedRegistration"}
          description: Recent registrations that this node rejected, if any.
        RemovalsHeld: {oneOf: [{$ref: "#/components/schemas/RemovalHold"}, {type: "null"}]}
        XDS: {$ref: "#/components/schemas/XDSProblems"}
        Instances: {type: array, items: {$ref: "#/components/schemas/InstanceExplanation"}}

    Fault:
      type: object
      required: [Delay, Abort, Percent, Until]
      properties:
        Delay: {type: string, description: "A duration, or empty."}
        Abort: {type: integer, description: "An HTTP status, or 0."}
        Percent: {type: number}
        Until: {type: string, format: date-time}

    RejectedRegistration:
      type: object
      required: [ID, Node, Client, Status, Reason, Count, Last]
      properties:
        ID: {type: string}
        Node: {type: string}
        Client: {type: string}
        Status: {type: integer}
        Reason: {type: string}
        Count: {type: integer}
        Last: {type: string, format: date-time}

    InstanceExplanation:
      type: object
      required: [ID, Node, Address, Port, Verdict, Weight, Since, Reasons, RemovalWaitsFor]
      properties:
        ID: {type: string}
        Node: {type: string}
        Address: {type: string}
        Port: {type: integer}
        Verdict:
          type: string
          enum: [in, warning, unknown, out]
          description: Lookups return the instance unless it is `out`. A pod is `unknown` while its Kubernetes sync fails.
        Weight: {type: integer}
        Since: {type: [string, "null"], format: date-time}
        Reasons:
          type: array
          items: {$ref: "#/components/schemas/Reason"}
          description: The checks that are not passing. The causes `sync-failed` and `no-sidecar` have an empty `CheckID`.
        Protocol:
          type: string
          description: Such as `Eureka`. Absent for an instance registered through Consul's API.
        NacosWeight: {type: number, description: The exact weight. Only for an instance registered through Nacos.}
        RemovalWaitsFor: {type: [string, "null"], description: The failed node whose outage delays the deregistration.}

    Reason:
      type: object
      required: [CheckID, Name, Status, Output, Since, Cause, ProbedBy, Back]
      properties:
        CheckID: {type: string}
        Name: {type: string}
        Status: {type: string}
        Output: {type: string}
        Since: {type: [string, "null"], format: date-time}
        Cause: {type: string, enum: [probe, heartbeat, missed-heartbeat, missed-lease, node-lost, maintenance, api, sync-failed, no-sidecar]}
        ProbedBy: {type: [string, "null"]}
        Host: {type: string, description: The address of the host that a host check concerns.}
        Back: {type: string, description: What would make the check pass again.}

    TargetGroup:
      type: object
      required: [targets, labels]
      properties:
        targets: {type: array, items: {type: string}}
        labels:
          type: object
          additionalProperties: {type: string}
          description: The labels of Prometheus' `consul_sd_configs`.

    Lock:
      type: object
      required: [Key, Session, Name, Node, TTL, Token, Since]
      properties:
        Key: {type: string}
        Session: {type: string}
        Name: {type: string}
        Node: {type: string}
        TTL: {type: string}
        Token: {type: integer, format: int64, description: The fencing token.}
        Since: {type: [string, "null"], format: date-time}

    Session:
      type: object
      required: [ID, Name, Node, TTL, Left, LockDelay]
      properties:
        ID: {type: string}
        Name: {type: string}
        Node: {type: string}
        TTL: {type: string}
        Left:
          type: [number, "null"]
          description: Seconds until expiry. Null without a TTL, or if the leader did not respond.
        LockDelay: {type: integer, format: int64, description: In nanoseconds.}

    ChangeKind:
      type: string
      enum: [node, service, check, key, session, event, query, config, intention, rule, rollout]

    Change:
      description: One changed record. The fields after `Action` depend on `Kind`, and a deletion has fewer of them.
      type: object
      required: [Kind, Action]
      properties:
        Kind: {$ref: "#/components/schemas/ChangeKind"}
        Action: {type: string, enum: [set, delete]}
        Node: {type: string}
        Address: {type: string}
        ID: {type: string}
        Name: {type: string}
        Service: {type: string}
        Port: {type: integer}
        Tags: {type: array, items: {type: string}}
        CheckID: {type: string}
        ServiceID: {type: string}
        Status: {type: [string, "null"], description: Of a check or a rollout.}
        Was: {type: [string, "null"], description: The previous status of a check.}
        Key: {type: string}
        Flags: {type: integer}
        Size: {type: integer}
        Session: {type: [string, "null"]}
        Value: {type: string, contentEncoding: base64, description: Only with `values`.}
        Under: {type: string, description: A prefix whose keys one write deleted.}
        Count: {type: integer, description: The number of those keys.}
        LTime: {type: integer, format: int64, description: The Lamport time of a user event.}
        ConfigKind: {type: string}
        Source: {type: string}
        Destination: {type: string}
        Allowed: {type: boolean}
        Prefix: {type: string, description: Of a key rule.}
        Reason: {type: string, description: Why a rollout ended.}
        Keys: {type: array, items: {type: string}}
        Who: {type: string}
        Why: {type: string}
        Index: {type: integer, format: int64, description: Only in `/v1/raftreg/activity`.}
        Time: {type: [string, "null"], format: date-time, description: Only in `/v1/raftreg/activity`.}

    ChangeMessage:
      type: object
      required: [Index, Changes, Time]
      properties:
        Index: {type: integer, format: int64}
        Changes: {type: array, items: {$ref: "#/components/schemas/Change"}}
        Time: {type: [string, "null"], format: date-time}

    PositionMessage:
      type: object
      required: [Index]
      properties:
        Index: {type: integer, format: int64}

    ClusterMessage:
      type: object
      required: [Leader, Term, Members]
      properties:
        Leader: {type: [string, "null"]}
        Term: {type: integer, format: int64}
        Members: {type: array, items: {$ref: "#/components/schemas/StreamMember"}}

    StreamMember:
      type: object
      required: [Name, Role, HTTP, HTTPS, Alive]
      properties:
        Name: {type: string}
        Role: {type: string, enum: [voter, learner, standby]}
        HTTP: {type: [string, "null"]}
        HTTPS: {type: [string, "null"]}
        Alive: {type: boolean}

    KeyRule:
      type: object
      required: [Prefix, History, Format, Schema, ModifyIndex]
      properties:
        Prefix: {type: string}
        History: {type: integer}
        Format: {type: string}
        Schema: {type: [object, boolean, "null"]}
        ModifyIndex: {type: integer, format: int64}

    KeyRuleRequest:
      type: object
      properties:
        History:
          type: integer
          minimum: 0
          maximum: 100
          default: 10
          description: The number of earlier versions to retain.
        Format:
          type: string
          description: >-
            One of `json`, `yaml`, `toml`, `properties`, `auto`. Defaults to `json` with a `Schema`, and otherwise to
            no validation.
        Schema: {type: [object, boolean, "null"], description: A JSON Schema of up to 64 KiB.}

    KeyRuleResult:
      type: object
      required: [Failing]
      properties:
        Failing:
          type: array
          items: {$ref: "#/components/schemas/InvalidValue"}
          description: Up to 1,000 existing values that violate the rule.

    InvalidValue:
      type: object
      required: [Key, Error]
      properties:
        Key: {type: string}
        Error: {type: string}

    Validation:
      type: object
      required: [Key, Error, Writable, History, Staged]
      properties:
        Key: {type: string}
        Error: {type: string, description: Empty if the value is valid.}
        Writable: {type: boolean, description: Whether this token may write the key.}
        History: {type: [integer, "null"], description: The rule's `History`. Null without a rule.}
        Staged: {type: boolean, description: Whether the key is in a running rollout.}

    ProposedValue:
      type: object
      required: [Key]
      properties:
        Key: {type: string}
        Base64: {type: string, contentEncoding: base64}
        Delete: {type: boolean}

    Version:
      type: object
      required: [Index, Time, Kind, Who, AccessorID, Why, From, Flags, Deleted, Value]
      properties:
        Key: {type: string, description: Only in the history of a prefix.}
        Index: {type: integer, format: int64}
        Time: {type: [string, "null"], format: date-time}
        Kind: {type: string, enum: [set, delete, rollback, promote]}
        Who:
          type: string
          description: The description of the writer's token, or else the author that the writer gave.
        AccessorID: {type: string}
        Why: {type: string}
        From: {type: string, description: The writer's address.}
        Flags: {type: integer, description: An unsigned 64-bit integer.}
        Deleted: {type: boolean}
        Value: {type: [string, "null"], contentEncoding: base64}

    PrefixHistory:
      type: object
      required: [Total, Incomplete, IncompleteCount, Versions]
      properties:
        Total: {type: integer, description: "The number of versions, including those beyond `limit`."}
        Incomplete:
          type: array
          items: {$ref: "#/components/schemas/Omission"}
          description: With `since`, the keys that may have changes which are not listed.
        IncompleteCount: {type: integer}
        Versions: {type: array, items: {$ref: "#/components/schemas/Version"}}

    Omission:
      description: A key that is left out. A list has up to 1,000 of them, and the count beside it includes all.
      type: object
      required: [Key, Reason]
      properties:
        Key: {type: string}
        Reason:
          type: string
          enum: [no-history, no-rule, locked, held, restored, deleted-keys]
          description: >-
            `locked` is a lock, and `held` a setting that a session holds. With `restored`, the key is a prefix whose
            changes a restore has discarded. With `deleted-keys`, it is a prefix whose deleted keys are no longer
            remembered by name.

    Entry:
      type: object
      required: [LockIndex, Key, Flags, Value, CreateIndex, ModifyIndex]
      properties:
        LockIndex: {type: integer, format: int64}
        Key: {type: string}
        Flags: {type: integer}
        Value: {type: [string, "null"], contentEncoding: base64}
        Session: {type: string}
        CreateIndex: {type: integer, format: int64}
        ModifyIndex: {type: integer, format: int64}

    Diff:
      type: object
      required: [From, To, Incomplete, IncompleteCount, Changes]
      properties:
        From: {type: integer, format: int64}
        To: {type: integer, format: int64}
        Incomplete: {type: array, items: {$ref: "#/components/schemas/Omission"}}
        IncompleteCount: {type: integer}
        Changes: {type: array, items: {$ref: "#/components/schemas/Difference"}}

    Difference:
      type: object
      required: [Key, Before, After]
      properties:
        Key: {type: string}
        Before: {oneOf: [{$ref: "#/components/schemas/Version"}, {type: "null"}]}
        After: {oneOf: [{$ref: "#/components/schemas/Version"}, {type: "null"}]}

    HistoryGone:
      type: object
      required: [Error, Key, Oldest, Missing, MissingCount]
      properties:
        Error: {type: string}
        Key: {type: string}
        Oldest: {oneOf: [{$ref: "#/components/schemas/Version"}, {type: "null"}]}
        Missing: {type: array, items: {$ref: "#/components/schemas/Omission"}}
        MissingCount: {type: integer}

    RollbackRequest:
      description: Give `Key` with an optional `To`, or `Prefix` with either `To` or `Undo`.
      type: object
      properties:
        Key: {type: string}
        Prefix: {type: string}
        To:
          type: [integer, string]
          description: >-
            An index, an RFC 3339 time, or an age such as `1h`. For a `Key`, the default is its previous version.
        Undo: {type: integer, format: int64, description: The index of one write to undo.}
        Force:
          type: boolean
          description: >-
            Proceed even if an earlier value violates the current rule, or a key has changed since the write to undo.
        SkipMissing: {type: boolean, description: Skip the keys of a `Prefix` whose history is too short.}
        UnchangedSince:
          type: integer
          format: int64
          description: Fail if an affected key has changed after this index.
        Who: {type: string}
        Why: {type: string}

    Rollback:
      type: object
      required: [Index, Keys, AbortedRollouts]
      properties:
        Index: {type: integer, format: int64}
        Keys: {type: array, items: {type: string}}
        AbortedRollouts: {type: array, items: {type: string}}
        Skipped: {type: array, items: {$ref: "#/components/schemas/Omission"}}
        SkippedCount: {type: integer}

    RollbackPreview:
      type: object
      required: [Index, AbortedRollouts, Skipped, SkippedCount, Changes]
      properties:
        Index: {type: integer, format: int64}
        AbortedRollouts: {type: array, items: {type: string}}
        Skipped: {type: array, items: {$ref: "#/components/schemas/Omission"}}
        SkippedCount: {type: integer}
        Changes: {type: array, items: {$ref: "#/components/schemas/Difference"}}

    StaleKeys:
      type: object
      required: [Stale]
      properties:
        Stale: {type: array, items: {type: string}}

    Author:
      type: object
      properties:
        Who: {type: string}
        Why: {type: string}

    RolloutChange:
      type: object
      required: [Key]
      properties:
        Key: {type: string}
        Value: {type: string}
        Base64: {type: string, contentEncoding: base64}
        Delete: {type: boolean}

    RolloutRequest:
      description: Give exactly one of `Instances`, `Percent` and `Steps`.
      type: object
      required: [Service, Changes]
      properties:
        Service: {type: string}
        Changes:
          type: array
          items: {$ref: "#/components/schemas/RolloutChange"}
          description: Up to 128, each with exactly one of `Value`, `Base64` and `Delete`.
        Instances: {type: array, items: {type: string}, description: The IDs of the instances that get the new values.}
        Percent:
          type: integer
          minimum: 1
          maximum: 100
          description: The share of healthy instances that get the new values.
        Steps:
          type: array
          items: {type: integer, minimum: 1, maximum: 100}
          description: Increasing percentages. The rollout advances, and is promoted or aborted, by itself.
        Wait: {type: string, default: "5m", description: How long the instances of a step must stay healthy.}
        Grace:
          type: string
          default: 3s
          description: How long an instance may be critical or gone, in total, before the rollout is aborted.
        HealthOnly:
          type: boolean
          default: false
          description: With `Steps`, a step does not wait until its instances have fetched the new values.
        Who: {type: string}
        Why: {type: string}

    Rollout:
      type: object
      required:
        [ID, Service, Status, Reason, Instances, Percent, Steps, Keys, Who, Why, Wait, Grace, CreateIndex,
         ModifyIndex]
      properties:
        ID: {type: string}
        Service: {type: string}
        Status: {type: string, enum: [running, promoted, aborted]}
        Reason: {type: string, description: Why the rollout ended.}
        Instances: {type: array, items: {type: string}, description: The instances that get the new values.}
        Percent: {type: integer, description: "0 if the instances were named."}
        Steps: {type: array, items: {type: integer}}
        Keys: {type: array, items: {type: string}}
        Who: {type: string}
        Why: {type: string}
        Wait: {type: string}
        Grace: {type: string}
        HealthOnly: {type: boolean}
        CreateIndex: {type: integer, format: int64}
        ModifyIndex: {type: integer, format: int64}
        Waiting: {type: string, description: What a running rollout waits for. Only in responses to GET.}
        Changes:
          type: array
          items: {$ref: "#/components/schemas/RolloutChange"}
          description: Only in a GET of one running rollout.
        Targets:
          type: array
          items: {$ref: "#/components/schemas/RolloutTarget"}
          description: Only in a GET of one rollout.

    RolloutTarget:
      type: object
      required: [Instance, ID, Address, Version, FetchedAt, Health, Waiting]
      properties:
        Instance: {type: string}
        ID: {type: string}
        Address: {type: string}
        Version:
          type: [integer, "null"]
          format: int64
          description: The `ModifyIndex` of the new values, once the instance has fetched them all.
        FetchedAt: {type: [string, "null"], format: date-time}
        Health: {type: [string, "null"], enum: [healthy, unknown, critical, gone, null]}
        Waiting: {type: string}

    ACLSummary:
      type: object
      required: [Mode, Minimum, Bootstrapped, ResetIndex]
      properties:
        Mode: {type: string, enum: ["off", allow, deny]}
        Minimum: {type: string, enum: ["off", allow, deny], description: The highest `acl` setting of any member.}
        Bootstrapped: {type: boolean}
        ResetIndex: {type: integer, format: int64, description: The index that resetting the bootstrap requires.}

    MissingPermission:
      type: object
      required: [Node, Who, AccessorID, Needs, Count, Last]
      properties:
        Node: {type: string}
        Who: {type: string}
        AccessorID: {type: string}
        Needs: {type: string}
        Count: {type: integer, format: int64}
        Last: {type: string, format: date-time}

    Roots:
      type: object
      required: [ActiveRootID, TrustDomain, Roots]
      properties:
        ActiveRootID: {type: string}
        TrustDomain: {type: string}
        Roots: {type: array, items: {$ref: "#/components/schemas/Root"}}

    Root:
      type: object
      required:
        [ID, Name, SerialNumber, SigningKeyID, ExternalTrustDomain, NotBefore, NotAfter, RootCert, IntermediateCerts,
         Active, PrivateKeyType, PrivateKeyBits, CreateIndex, ModifyIndex]
      properties:
        ID: {type: string}
        Name: {type: string}
        SerialNumber: {type: integer}
        SigningKeyID: {type: string}
        ExternalTrustDomain: {type: string}
        NotBefore: {type: string, format: date-time}
        NotAfter: {type: string, format: date-time}
        RootCert: {type: string, description: In PEM.}
        IntermediateCerts: {type: [array, "null"], items: {type: string}}
        Active: {type: boolean}
        PrivateKeyType: {type: string}
        PrivateKeyBits: {type: integer}
        CreateIndex: {type: integer, format: int64}
        ModifyIndex: {type: integer, format: int64}
        TrustedUntil: {type: string, format: date-time, description: Only for a root that is no longer active.}

    Flag:
      description: A flag is set by its presence, as in `?recurse`. To unset it, omit it or give it the value `false`.
      type: boolean
