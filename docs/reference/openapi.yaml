# A test compares the paths and methods of this file with the routes. It expects paths at an indentation of two spaces
# and methods at four.
openapi: 3.0.3
info:
  title: Tribune API extensions
  version: 0.2.0
  description: |
    The endpoints that Tribune adds to Consul's HTTP API. Every agent serves them; a client agent forwards them to a
    server. With ACLs enabled, lists contain only what the token may read. Add `?pretty` to any request for indented
    JSON. Errors are plain text unless stated otherwise.
  license:
    name: Apache-2.0
servers:
  - url: http://localhost:8500
security:
  - TokenHeader: []
  - BearerToken: []
  - {}
tags:
  - name: Catalog
    description: Health summaries of services, nodes and instances.
  - name: Operations
    description: Maintenance mode and the state of the servers.
  - name: History
    description: Past changes, as recorded by the server that responds.
  - name: Federation
    description: The state and membership of datacenters.
  - name: ACL
    description: ACL diagnostics, invitations and the datacenters that replicate ACLs.

paths:
  /v1/tribune/services:
    get:
      tags: [Catalog]
      operationId: listServiceSummaries
      summary: List services with instance counts by health
      description: Supports blocking queries and consistency modes. Filtered by `service:read` and `node:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - name: service
          in: query
          description: >-
            Return only this service. If its last instance was deregistered, it is listed for as long as the server
            knows `DownSince`. Cannot be combined with `brief`.
          schema: {type: string}
        - name: brief
          in: query
          description: >-
            Return only the names and the counts that are not zero, without `X-Consul-Index`. For polling. With `cached`,
            another datacenter is read from the local copy, and counts need `node:read` on all nodes.
          allowEmptyValue: true
          schema: {type: string}
        - name: healthy-limit
          in: query
          description: >-
            List only this many of the services whose instances all pass, and return a `ServiceDigest`. Cannot be
            combined with `service`.
          schema: {type: integer, minimum: 0}
        - $ref: "#/components/parameters/Index"
        - $ref: "#/components/parameters/Wait"
        - $ref: "#/components/parameters/Stale"
        - $ref: "#/components/parameters/Consistent"
      responses:
        "200":
          description: One entry per service.
          headers:
            X-Consul-Index: {$ref: "#/components/headers/Index"}
          content:
            application/json:
              schema:
                oneOf:
                  - {type: array, items: {$ref: "#/components/schemas/ServiceSummary"}}
                  - {$ref: "#/components/schemas/ServiceDigest"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/services/{name}/datacenters:
    get:
      tags: [Catalog]
      operationId: listServiceDatacenters
      summary: List the datacenters that run a service
      description: |
        Served from the cache of remote services. `X-Tribune-Unreachable` lists the datacenters whose entries are stale
        or missing. Requires `service:read` on the service.
      parameters:
        - {name: name, in: path, required: true, description: The service name., schema: {type: string}}
      responses:
        "200":
          description: One entry per datacenter that has instances of the service.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/ServicePresence"}}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/nodes:
    get:
      tags: [Catalog]
      operationId: listNodeSummaries
      summary: List nodes with their health
      description: Supports blocking queries and consistency modes. Filtered by `node:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - $ref: "#/components/parameters/Index"
        - $ref: "#/components/parameters/Wait"
        - $ref: "#/components/parameters/Stale"
        - $ref: "#/components/parameters/Consistent"
      responses:
        "200":
          description: One entry per node.
          headers:
            X-Consul-Index: {$ref: "#/components/headers/Index"}
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/NodeSummary"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/instances:
    get:
      tags: [Catalog]
      operationId: findInstances
      summary: Search service instances by ID, address or port
      description: Always a stale read. Filtered by `service:read` and `node:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - name: matching
          in: query
          description: A substring of the instance ID, a prefix of `address:port`, or a port. Case-insensitive.
          schema: {type: string}
        - $ref: "#/components/parameters/Limit"
      responses:
        "200":
          description: The matching instances, the exact matches first.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/InstanceSummary"}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/search:
    get:
      tags: [Catalog]
      operationId: search
      summary: Search services, nodes, instances and key names
      description: |
        Always a stale read. Filtered by `service:read`, `node:read` and `key:read`. With `enable_key_list_policy`,
        keys are returned only to a caller that may list all keys.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - name: matching
          in: query
          description: A substring of a name, ID or tag, a prefix of an address, or a port. Case-insensitive.
          schema: {type: string}
        - $ref: "#/components/parameters/Limit"
      responses:
        "200":
          description: At most `limit` matches of each kind, the exact ones first.
          content:
            application/json:
              schema:
                type: object
                required: [Services, Nodes, Instances, Keys]
                properties:
                  Services: {type: array, items: {$ref: "#/components/schemas/ServiceSummary"}}
                  Nodes: {type: array, items: {$ref: "#/components/schemas/NodeSummary"}}
                  Instances:
                    type: array
                    items: {$ref: "#/components/schemas/InstanceSummary"}
                    description: Omits instances whose service name or node address matches.
                  Keys: {type: array, items: {type: string}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/live:
    get:
      tags: [Operations]
      operationId: probeLiveness
      summary: Check that the agent responds
      description: Needs no token, and is never forwarded.
      responses:
        "200": {description: The agent responds. The body is empty.}

  /v1/tribune/ready:
    get:
      tags: [Operations]
      operationId: probeReadiness
      summary: Check that the agent should receive requests
      description: >-
        A server is ready once it has been a voter or read replica that has caught up with a leader, and a client agent
        once it has reached a server. Both stay ready without a leader. Needs no token, and is never forwarded.
      responses:
        "200": {description: The text `ready`.}
        "503": {description: The agent is starting or shutting down. The body is the reason.}

  /v1/tribune/lease/{node}:
    parameters:
      - {name: node, in: path, required: true, schema: {type: string}}
      - $ref: "#/components/parameters/Datacenter"
    put:
      tags: [Operations]
      operationId: renewLease
      summary: Grant or renew the lease of a node
      description: >-
        The node is deregistered with everything on it unless the lease is renewed within the TTL. A new leader restarts
        the timer. The TTL is stored as the node's metadata `consul-lease-ttl`, so a registration that rewrites the node
        without it releases the lease. Needs `node:write`. The node must not have an agent.
      parameters:
        - {name: ttl, in: query, required: true, description: Between 10s and 720h., schema: {type: string}}
      responses:
        "200":
          description: The lease.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/NodeLease"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {description: The node does not exist or its lease has expired.}
    delete:
      tags: [Operations]
      operationId: releaseLease
      summary: Release the lease of a node, which stays registered
      description: Needs `node:write`.
      responses:
        "200": {description: The node has no lease.}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {description: The node does not exist.}

  /v1/tribune/stranded:
    get:
      tags: [Operations]
      operationId: listStrandedInstances
      summary: List the instances whose token was deleted or has expired
      description: Their hosts can report no recovery. Filtered by `service:read` and `node:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: One entry per instance.
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [Service, Node, ServiceID]
                  properties:
                    Service: {type: string}
                    Node: {type: string}
                    ServiceID: {type: string}
        "403": {$ref: "#/components/responses/Forbidden"}

  /v1/tribune/leases:
    get:
      tags: [Operations]
      operationId: listLeases
      summary: List the leases of nodes
      description: Needs a leader. Filtered by `node:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: One entry per lease.
          content:
            application/json:
              schema:
                type: array
                items: {$ref: "#/components/schemas/NodeLease"}
        "403": {$ref: "#/components/responses/Forbidden"}

  /v1/tribune/traffic:
    get:
      tags: [Operations]
      operationId: listTrafficRules
      summary: List traffic rules with their wanted and effective shares
      description: >-
        Supports consistency modes and blocking. Filtered by `service:read`. A rule is written as a `service-traffic`
        configuration entry. With the flag `traffic`, `/v1/health/service/{name}` and `/v1/query/{id}/execute` add the
        field `Traffic` to each instance that a rule steers, with the `Tag` that it counts for and that tag's `Share`.
      parameters:
        - {name: service, in: query, schema: {type: string}, description: Lists only the rule of this service.}
        - name: passing
          in: query
          schema: {type: boolean}
          description: Counts an instance with a warning as unhealthy, as `dns_config.only_passing` does.
        - $ref: "#/components/parameters/Datacenter"
        - $ref: "#/components/parameters/Index"
        - $ref: "#/components/parameters/Wait"
        - $ref: "#/components/parameters/Stale"
        - $ref: "#/components/parameters/Consistent"
      responses:
        "200":
          description: One entry per rule.
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [Datacenter, Service, Shares, Others]
                  properties:
                    Datacenter: {type: string}
                    Service: {type: string}
                    Shares: {type: array, items: {$ref: "#/components/schemas/TagShare"}}
                    Others: {$ref: "#/components/schemas/TagShare"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}

  /v1/tribune/locks:
    get:
      tags: [Operations]
      operationId: listLocks
      summary: List the locked keys with their sessions
      description: Supports consistency modes. Filtered by `key:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - $ref: "#/components/parameters/Stale"
        - $ref: "#/components/parameters/Consistent"
      responses:
        "200":
          description: One entry per locked key.
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [Key, Session]
                  properties:
                    Key: {type: string}
                    Session: {type: string, description: The ID of the session that holds the lock.}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/callers:
    get:
      tags: [Catalog]
      operationId: listCallers
      summary: List the hosts in all datacenters that have looked up a service
      description: |
        Covers 35 days of DNS, HTTP, xDS and Nacos, whether or not the service exists or the lookup was permitted.
        Requires `service:read`, and `node:read` on the empty name. Each datacenter checks the token's rules itself.
        One that refuses, is unreachable or is restricted is listed with a gap. `dc` is ignored.
      parameters:
        - {name: service, in: query, required: true, description: The name of the service., schema: {type: string}}
        - {name: only, in: query, description: Ask only this datacenter., schema: {type: string}}
        - name: since
          in: query
          description: Cover only this period, such as `720h`. A datacenter that has counted for less has a gap.
          schema: {type: string}
        - {name: timeout, in: query, description: "How long to wait for others, at most `8s`.", schema: {type: string}}
      responses:
        "200":
          description: The callers, most recent first. Check `Complete` before you rely on an empty list.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Callers"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/clients:
    get:
      tags: [Catalog]
      operationId: listServiceClients
      summary: Show which services are being looked up, and by which clients
      description: |
        Merges the counts of all servers and returns at most 1,000 services. Requires `node:read` on the empty name,
        as granted by `node_prefix ""`. Filtered by `service:read`.

        Reads the record of `/v1/tribune/callers`, for the services of this datacenter. Another datacenter that reads a
        service from its cache counts as one client with at most one request per minute, and may be reported six
        minutes late. Each server lists the 256 most recent clients of a service.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - {name: service, in: query, description: Return only this service and its clients., schema: {type: string}}
      responses:
        "200":
          description: The services, highest request rate first.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/ServiceDemand"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/maintenance:
    put:
      tags: [Operations]
      operationId: setMaintenance
      summary: Enable or disable maintenance mode for any node or instance
      description: |
        Records the change in the catalog, where it takes effect at once, and waits up to three seconds for the node's
        agent to adopt it. Requires `service:write` for an instance, or `node:write` for a node. Enabling maintenance
        that is already enabled keeps its reason.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - {name: node, in: query, required: true, description: The name of the node., schema: {type: string}}
        - name: service-id
          in: query
          description: The ID of an instance on the node. Omit it for the whole node.
          schema: {type: string, minLength: 1}
        - {name: enable, in: query, required: true, description: Whether maintenance is on., schema: {type: boolean}}
        - {name: reason, in: query, description: "The reason, in at most 1,024 bytes.", schema: {type: string}}
      responses:
        "200":
          description: The change is in effect for discovery.
          content:
            application/json:
              schema:
                type: object
                required: [Confirmed]
                properties:
                  Confirmed:
                    type: boolean
                    description: Whether the agent has adopted the change, or there is none. If not, it does so later.
        "400":
          description: A parameter is invalid, or the node's agent runs a version that would revert the change.
          content: {text/plain: {schema: {type: string}}}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404":
          description: The node or instance does not exist, or the caller may neither read nor change it.
          content: {text/plain: {schema: {type: string}}}
        "409":
          description: A concurrent request has reversed the change.
          content: {text/plain: {schema: {type: string}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/servers:
    get:
      tags: [Operations]
      operationId: listServers
      summary: List the servers of a datacenter, and the versions that its agents run
      description: Any server responds from gossip, even without a leader. Filtered by `node:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: The members that have not left.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Servers"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/state-size:
    get:
      tags: [Operations]
      operationId: readStateSize
      summary: Show what the state of a datacenter consists of
      description: Needs `operator:read`. Prefixes and services are filtered by `key:read` and `service:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: The sizes as the quota counts them, in bytes.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/StateSize"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/takeover:
    get:
      tags: [Operations]
      operationId: readTakeoverRoute
      summary: Show where this agent sends its requests during a migration from Consul
      description: Needs no token. An agent without `takeover.http` responds with 404 here and below this path.
      responses:
        "200":
          description: The registry in charge, and whether requests are being held.
          content:
            application/json:
              schema:
                type: object
                properties:
                  Registry: {type: string, enum: [Consul, Tribune]}
                  Paused: {type: boolean, description: Whether new requests are held.}
                  Draining: {type: integer, description: The writes that a pause still waits for. Omitted if none.}
                  Finished: {type: boolean, description: Whether the migration is over. Omitted if not.}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/takeover/site:
    get:
      tags: [Operations]
      operationId: readTakeoverSite
      summary: Show what the leader of a datacenter records of its migration
      description: |
        Needs no token. A host that `init` or `join` has not set up responds with 404. Here and for jobs, `?dc` names a
        datacenter in `Enrolled`. Only the primary may start a job in another.
      responses:
        "200":
          description: The state of the migration.
          content:
            application/json:
              schema:
                type: object
                properties:
                  Datacenter: {type: string}
                  Primary: {type: string}
                  Route: {type: object, description: "`Registry`, `Paused` and `Finished`, as for an agent."}
                  Enrolled: {type: array, items: {type: string}, description: The other invited datacenters that migrate.}
                  Unlinked: {type: array, items: {type: string}, description: Those that only its Consul reaches.}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/takeover/consul-reload:
    put:
      tags: [Operations]
      operationId: reloadConsul
      summary: Reload this host's Consul, unless it accepts the recovery token
      description: |
        The last step of `-from-consul`. Needs the operator socket. Requests about registrations are held meanwhile.
      parameters:
        - {name: pid, in: query, required: true, description: The ID of Consul's process., schema: {type: integer}}
      responses:
        "200": {description: Consul accepts the token.}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/takeover/{action}:
    put:
      tags: [Operations]
      operationId: startTakeoverJob
      summary: Start a check, a switch to Tribune or back, or the end of the migration
      description: |
        Needs a management token. Returns before the job has ended. Responds with 409 if another job is running, or if
        the wrong registry is in charge, or if the migration is finished.
      parameters:
        - {name: action, in: path, required: true, schema: {type: string, enum: [check, run, undo, finish]}}
        - name: accept
          in: query
          description: The risk of the warnings to proceed despite. Can be repeated.
          schema: {type: string}
        - name: together
          in: query
          description: A datacenter that runs the same action. The job then waits at its barriers. Can be repeated.
          schema: {type: string}
        - name: covered
          in: query
          description: A datacenter whose hosts are all behind Tribune's agents. Can be repeated.
          schema: {type: string}
      responses:
        "200":
          description: The new job.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/TakeoverJob"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/takeover/jobs/{id}:
    get:
      tags: [Operations]
      operationId: readTakeoverJob
      summary: Read the progress and result of a job
      description: The leader keeps its last eight jobs in memory. Responds with 404 after a leader change.
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
      responses:
        "200":
          description: The job.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/TakeoverJob"}
        default: {$ref: "#/components/responses/Error"}
    put:
      tags: [Operations]
      operationId: releaseTakeoverJob
      summary: Let a job pass the barrier at which it waits
      description: A waiting job fails if nobody has read it for 15 seconds.
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
        - {name: release, in: query, required: true, schema: {type: string, enum: [prepared, announced]}}
      responses:
        "200":
          description: The job.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/TakeoverJob"}
        default: {$ref: "#/components/responses/Error"}
    delete:
      tags: [Operations]
      operationId: cancelTakeoverJob
      summary: Cancel a job
      description: The job fails after its current step, unless the switch is already being committed.
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
      responses:
        "200":
          description: The job.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/TakeoverJob"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/history:
    get:
      tags: [History]
      operationId: readHistory
      summary: Read past changes, wait for new ones, or stream them
      description: |
        Returns changes oldest first. Pass the `Cursor` of a response as `after` to get the next page, and add `wait`
        to block until there is one. With `reverse`, returns the newest first; pass `Older` as `before` to continue.

        With `Accept: text/event-stream`, the response is a stream of server-sent events that starts at `after`, or
        at the present without it. Each event has the cursor as `id` and a `Change` as `data`. If the position has
        expired, the stream sends a `gone` event and ends.

        The settings `history_max_age` and `history_max_bytes` limit how much is kept.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - {name: after, in: query, description: Return changes after this cursor., schema: {type: string}}
        - $ref: "#/components/parameters/Wait"
        - name: reverse
          in: query
          description: Return the newest changes first. Cannot be combined with `after` or `wait`.
          allowEmptyValue: true
          schema: {type: string}
        - {name: before, in: query, description: "With `reverse`, start before this cursor.", schema: {type: string}}
        - name: since
          in: query
          description: Omit changes older than this RFC 3339 time, this date in UTC, or this duration, such as `90m` or `7d`.
          schema: {type: string}
        - name: kind
          in: query
          description: Return only these kinds of change.
          explode: false
          schema:
            type: array
            items: {type: string, enum: [node, instance, check, key, session, acl, config, leader, datacenter, purge]}
        - name: node
          in: query
          description: Return only changes on these nodes. Can be repeated.
          schema: {type: array, maxItems: 128, items: {type: string}}
        - name: node-level
          in: query
          description: Omit the changes of service instances and their checks.
          allowEmptyValue: true
          schema: {type: string}
        - name: author
          in: query
          description: |
            Return only changes made with the token that has this accessor ID, those of a person (`NAME`, `METHOD:NAME`
            or `METHOD:SUBJECT`), or with `any`, all changes that have an author. Requires `acl:read`.
          schema: {type: string}
        - $ref: "#/components/parameters/Service"
        - {name: key, in: query, description: Return only changes of this key., schema: {type: string}}
        - name: prefix
          in: query
          description: Return only changes of keys with this prefix. Cannot be combined with `key`.
          schema: {type: string}
        - $ref: "#/components/parameters/Limit"
        - name: Last-Event-ID
          in: header
          description: Resumes an event stream. Takes precedence over `after`.
          schema: {type: string}
      responses:
        "200":
          description: A page of changes, or an event stream.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/HistoryPage"}
            text/event-stream:
              schema: {type: string}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "410":
          description: The changes after the cursor are no longer kept.
          content:
            application/json:
              schema:
                type: object
                required: [Error, Oldest]
                properties:
                  Error: {type: string}
                  Oldest: {type: string, description: The oldest cursor from which the history is complete.}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/history/purge:
    put:
      tags: [History]
      operationId: purgeHistory
      summary: Remove the values of keys from the history of every server
      description: >-
        Takes either `key` or `prefix`, and requires `key:write` on all that it selects. The changes stay in the history,
        and the keys are not changed. A server that is down purges its history when it returns.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - {name: key, in: query, description: Purge this key., schema: {type: string, minLength: 1}}
        - name: prefix
          in: query
          description: Purge the keys with this prefix, or all keys if it is empty.
          allowEmptyValue: true
          schema: {type: string}
      responses:
        "200":
          description: The purge is committed, and the responding server has carried it out.
          content:
            application/json:
              schema:
                type: object
                required: [OtherDatacenters]
                properties:
                  OtherDatacenters:
                    type: array
                    items: {type: string}
                    description: The datacenters with which some of the keys are replicated. They were not purged.
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/since:
    get:
      tags: [History]
      operationId: listCheckStatusTimes
      summary: Show when checks entered their current status
      description: |
        Without parameters, lists the checks that are not passing. With `node` or `service`, lists all their checks.
        Always a stale read.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - $ref: "#/components/parameters/Node"
        - $ref: "#/components/parameters/Service"
      responses:
        "200":
          description: The checks, worst status first, and oldest first within a status.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/CheckStatusTime"}}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/datacenters:
    get:
      tags: [Federation]
      operationId: getFederation
      summary: Show the state of each datacenter and the problems of the federation
      description: |
        The view of the server that responds, which needs no leader. It first checks links that have been quiet, which
        can take a few seconds. Without `operator:read`, some fields are absent and the problems omit their causes.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - name: no-wait
          in: query
          description: Respond at once with the last known state of each link.
          allowEmptyValue: true
          schema: {type: string}
      responses:
        "200":
          description: The local datacenter, then the others by name.
          content:
            application/json:
              schema:
                type: object
                required: [Datacenters, Problems]
                properties:
                  Datacenters: {type: array, items: {$ref: "#/components/schemas/DatacenterState"}}
                  Problems:
                    type: array
                    items:
                      type: object
                      required: [Kind, Severity, Subject, What, Next]
                      properties:
                        Kind: {type: string, description: "Such as `datacenter-unreachable`. More may be added."}
                        Severity:
                          type: string
                          description: "`critical`, `warning` or `planned`. Treat any other as `critical`."
                        Subject: {type: string, description: The name of the datacenter or sameness group concerned.}
                        What: {type: string, description: The description. Its wording may change.}
                        Next: {type: string, description: The remedy. Its wording may change.}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/datacenters/{name}:
    parameters:
      - {name: name, in: path, required: true, description: The datacenter name., schema: {type: string}}
    delete:
      tags: [Federation]
      operationId: removeDatacenter
      summary: Remove a datacenter
      description: >-
        Removes it everywhere and rejects its certificates until it is added again. With ACLs, it is forwarded to the
        primary, and also stops sharing ACLs with it.
        The local datacenter and the primary cannot be removed. Requires `operator:write`.
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404":
          description: The datacenter is not known.
          content: {text/plain: {schema: {type: string}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/datacenters/{name}/add:
    parameters:
      - {name: name, in: path, required: true, description: The datacenter name., schema: {type: string}}
    put:
      tags: [Federation]
      operationId: addDatacenter
      summary: Add a new, removed or rebuilt datacenter
      description: >-
        Undoes a removal, and lets another cluster take the name over for an hour unless its owner responds. Requires
        `operator:write`. With ACLs, it is forwarded to the primary, and also shares ACL data with the datacenter, which
        requires `acl:write`.
        Returns 409 while the owner of the name is reachable and another cluster claims it.
      parameters:
        - name: replace-acls
          in: query
          description: Replace unrelated local ACL data with that of the named primary. Requires `acl:write`.
          allowEmptyValue: true
          schema: {type: string}
      responses:
        "200":
          description: The effects of the request.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/AddDatacenterOutcome"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/datacenters/{name}/drain:
    parameters:
      - {name: name, in: path, required: true, description: The datacenter name., schema: {type: string}}
    put:
      tags: [Federation]
      operationId: drainDatacenter
      summary: Make a datacenter the last resort of failover
      description: Forwarded to the named datacenter. Requires `operator:write`, with `?dc` only in that datacenter.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}
    delete:
      tags: [Federation]
      operationId: undrainDatacenter
      summary: End the drain of a datacenter
      description: Forwarded to the named datacenter. Requires `operator:write`, with `?dc` only in that datacenter.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/datacenters/{name}/primary:
    parameters:
      - {name: name, in: path, required: true, description: The datacenter name., schema: {type: string}}
    put:
      tags: [Federation]
      operationId: promoteDatacenter
      summary: Set the primary of one datacenter
      description: >-
        Overrides `primary_datacenter` in the datacenter that serves the request, and in no other. Send it to the named
        datacenter first. Requires `operator:write` and `acl:write`. Returns 409 if ACL changes may be lost.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - name: force
          in: query
          description: Proceed even if ACL changes may be lost.
          allowEmptyValue: true
          schema: {type: string}
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/restrictions:
    get:
      tags: [Federation]
      operationId: listRestrictions
      summary: List the name patterns of the restricted datacenters
      description: Requires `operator:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: The patterns that this datacenter has recorded, in order.
          content: {application/json: {schema: {type: array, items: {type: string}}}}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/restrictions/{pattern}:
    parameters:
      - {name: pattern, in: path, required: true, description: "`*` stands for any text.", schema: {type: string}}
    put:
      tags: [Federation]
      operationId: restrictDatacenters
      summary: Restrict datacenters in the whole federation
      description: >-
        With ACLs, it is forwarded to the primary. The pattern must not match the datacenter that records it. Requires
        `operator:write`.
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}
    delete:
      tags: [Federation]
      operationId: unrestrictDatacenters
      summary: Lift a restriction
      description: >-
        Requires `operator:write` and `acl:write`, and a global token in a secondary datacenter. Returns 404 unless
        exactly this pattern is restricted.
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/kv-replication:
    get:
      tags: [Federation]
      operationId: listKeyReplication
      summary: List the replicated prefixes of keys
      description: >-
        Filtered by `key:read` on each prefix, unless the token has `operator:read`. Without a leader, a server responds
        with what it has stored, and with `null` for `LagSeconds` and `Failure`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: What other datacenters may copy, and what this one copies.
          content: {application/json: {schema: {$ref: "#/components/schemas/KeyReplication"}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/kv-replication/allowed:
    parameters:
      - $ref: "#/components/parameters/Datacenter"
      - {name: prefix, in: query, required: true, schema: {type: string, minLength: 1}}
      - {name: to, in: query, required: true, description: The datacenter that copies., schema: {type: string}}
    put:
      tags: [Federation]
      operationId: allowKeyReplication
      summary: Let another datacenter copy a prefix, or any part of it
      description: Requires `operator:write`, and `key:read` on the whole prefix. The datacenter must be in the federation.
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}
    delete:
      tags: [Federation]
      operationId: revokeKeyReplication
      summary: Revoke exactly this permission
      description: Requires `key:write` on the whole prefix. The other datacenter keeps the keys that it has.
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/kv-replication/copies:
    parameters:
      - $ref: "#/components/parameters/Datacenter"
      - {name: prefix, in: query, required: true, schema: {type: string, minLength: 1}}
    put:
      tags: [Federation]
      operationId: addKeyReplication
      summary: Copy a prefix from another datacenter, or change the limit of a copy
      description: >-
        Requires `operator:write`, and `key:write` on the whole prefix. Changes nothing unless the source responds and
        allows the copy. Does not wait for the first copy.
      parameters:
        - {name: from, in: query, required: true, description: The source., schema: {type: string}}
        - name: replace
          in: query
          description: Discard the keys that the prefix has, or its copy from another source or from before a restore.
          allowEmptyValue: true
          schema: {type: boolean}
        - name: max-bytes
          in: query
          description: The size limit. The default is the present one, or 256 MiB for a new copy.
          schema: {type: integer, minimum: 1}
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}
    delete:
      tags: [Federation]
      operationId: removeKeyReplication
      summary: Stop copying a prefix, keep its keys and make them writable
      description: >-
        Requires `key:write` on the whole prefix. Works without the source. Deletes the keys that the source would
        delete with their session.
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/sign-in/methods:
    get:
      tags: [ACL]
      operationId: listSignInMethods
      summary: List the auth methods with which a person can sign in
      description: Includes the global methods of the primary datacenter. Needs no token.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: The methods, by name.
          content:
            application/json:
              schema:
                type: object
                required: [Methods]
                properties:
                  Methods:
                    type: array
                    items:
                      type: object
                      required: [Name, DisplayName, RedirectURIs]
                      properties:
                        Name: {type: string}
                        DisplayName: {type: string}
                        RedirectURIs: {type: array, items: {type: string}}
                  PrimaryError: {type: string, description: "Why the primary's methods are unknown, if they are."}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/sign-in/device:
    post:
      tags: [ACL]
      operationId: startDeviceSignIn
      summary: Start a sign-in that the person approves on another device
      description: Needs no token. Responds with 409 if the provider offers no device flow.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [AuthMethod]
              properties:
                AuthMethod: {type: string}
                ClientNonce: {type: string, description: A random secret that each poll must repeat.}
                Meta: {type: object, additionalProperties: {type: string}}
            example: {AuthMethod: company, ClientNonce: 6f1c0b9e4d7a}
      responses:
        "200":
          description: What to show to the person, and how to poll.
          content:
            application/json:
              schema:
                type: object
                required: [State, UserCode, VerificationURI, ExpiresInSeconds, IntervalSeconds]
                properties:
                  State: {type: string}
                  UserCode: {type: string}
                  VerificationURI: {type: string}
                  VerificationURIComplete: {type: string}
                  ExpiresInSeconds: {type: integer}
                  IntervalSeconds: {type: integer}
        "400": {$ref: "#/components/responses/BadRequest"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/sign-in/device/poll:
    post:
      tags: [ACL]
      operationId: pollDeviceSignIn
      summary: Get the token of a sign-in on another device
      description: Needs no token. Responds with 403 if the person has refused, or the state is used or has expired.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [AuthMethod, State]
              properties:
                AuthMethod: {type: string}
                State: {type: string}
                ClientNonce: {type: string}
            example: {AuthMethod: company, State: STATE, ClientNonce: 6f1c0b9e4d7a}
      responses:
        "200":
          description: The token, or none while the provider waits for the person.
          content:
            application/json:
              schema:
                type: object
                properties:
                  Token: {type: object, additionalProperties: true, description: As from `/v1/acl/login`.}
                  SlowDown: {type: boolean, description: Add five seconds to the interval.}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/acl/explain:
    post:
      tags: [ACL]
      operationId: explainPermission
      summary: Explain why a token has or lacks a permission
      description: Any token may explain itself. Explaining another token requires `acl:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [Resource, Access]
              properties:
                AccessorID: {type: string, description: The token to explain. Defaults to that of the request.}
                Resource: {$ref: "#/components/schemas/Resource"}
                Segment: {type: string, description: "The name of the service, key, node or other resource."}
                Access: {$ref: "#/components/schemas/Access"}
            example: {Resource: service, Segment: db, Access: write}
      responses:
        "200":
          description: The decision and the rule behind it.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Explanation"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/acl/holders:
    post:
      tags: [ACL]
      operationId: listPermissionHolders
      summary: List everything that has a permission
      description: Requires `acl:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - {name: limit, in: query, description: Return at most this many tokens., schema: {type: integer}}
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [Resource, Access]
              properties:
                Resource: {$ref: "#/components/schemas/Resource"}
                Segment: {type: string, description: "The name of the service, key, node or other resource."}
                Access: {$ref: "#/components/schemas/Access"}
            example: {Resource: service, Segment: db, Access: write}
      responses:
        "200":
          description: The holders in this datacenter.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/PermissionHolders"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/acl/refusals:
    get:
      tags: [ACL]
      operationId: listRefusals
      summary: List the permissions that tokens were denied in the last hour
      description: |
        With `default_policy = "allow"`, also lists what `deny` would have denied. Merges the counts of all servers
        and returns at most 1,000 entries. Requires `acl:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: The denials, most recent first.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Refusals"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/acl/usage:
    get:
      tags: [ACL]
      operationId: listTokenUsage
      summary: Show the origin and the last use of each token
      description: Asks all servers and trusted datacenters, without sending them the token. Requires `acl:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - name: accessor
          in: query
          description: Shows only this token, and what depends on it. Requires `acl:write`.
          schema: {type: string, format: uuid}
      responses:
        "200":
          description: The valid tokens.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/TokenUsage"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/acl/credentials:
    get:
      tags: [ACL]
      operationId: listCredentials
      summary: List everything that gives access to a datacenter, without secrets
      description: Uses and dependents are those of this datacenter. Needs a leader. Requires `acl:write`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: The credentials by kind.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Credentials"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/acl/datacenters:
    get:
      tags: [ACL]
      operationId: listACLDatacenters
      summary: List the datacenters that may replicate ACLs
      description: Requires `acl:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: One entry per datacenter.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/ACLDatacenter"}}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/acl/datacenters/{name}:
    parameters:
      - {name: name, in: path, required: true, description: The datacenter name., schema: {type: string}}
    delete:
      tags: [ACL]
      operationId: stopSharingACLs
      summary: Stop sending ACLs and tokens to a datacenter
      description: Forwarded to the primary datacenter, whose own name is refused. Requires `acl:write`.
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/hosts:
    get:
      tags: [ACL]
      operationId: listHosts
      summary: List the enrolled hosts
      description: Requires `acl:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: The hosts, ordered by name.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/EnrolledHost"}}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/hosts/{node}:
    parameters:
      - {name: node, in: path, required: true, description: The name of the host., schema: {type: string}}
    delete:
      tags: [ACL]
      operationId: expelHost
      summary: Expel an enrolled host
      description: Deletes its token and its node. Also applies to a host that has left. Requires `acl:write`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
        - name: keep-invitation
          in: query
          description: Do not revoke the invitation that the host has used.
          allowEmptyValue: true
          schema: {type: string}
      responses:
        "200":
          description: The host is expelled, by this request or an earlier one.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Expulsion"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404":
          description: No host has enrolled with this name.
          content: {text/plain: {schema: {type: string}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/invitations:
    get:
      tags: [ACL]
      operationId: listInvitations
      summary: List the invitations, without their secrets
      description: Requires `acl:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: The invitations, oldest first.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/Invitation"}}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}
    post:
      tags: [ACL]
      operationId: createInvitation
      summary: Create an invitation for a client, a server or a datacenter
      description: |
        Requires `acl:write`. Only the primary datacenter invites datacenters. A request from another datacenter
        (`?dc=`) is refused, so that the secret does not pass through it.
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/InvitationRequest"}
      responses:
        "200":
          description: The invitation. No other response contains its `Code`.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Invitation"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409":
          description: The datacenter has too many open invitations.
          content: {text/plain: {schema: {type: string}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/invitations/{id}:
    parameters:
      - {name: id, in: path, required: true, description: The ID of the invitation., schema: {type: string}}
    delete:
      tags: [ACL]
      operationId: revokeInvitation
      summary: Revoke an invitation
      description: It stays listed, and the hosts that have redeemed it are not affected. Requires `acl:write`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404":
          description: The datacenter has no invitation with this ID.
          content: {text/plain: {schema: {type: string}}}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/ca:
    get:
      tags: [ACL]
      operationId: readCA
      summary: Read the progress of the last rotation of the CA
      description: Fails with 400 without the built-in CA. Requires `acl:read`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: The progress of the rotation.
          content: {application/json: {schema: {$ref: "#/components/schemas/CAStatus"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/backup-secret:
    get:
      tags: [ACL]
      operationId: readBackupSecret
      summary: Read the secret for backups
      description: Requires `acl:write`. Not available to other datacenters.
      responses:
        "200":
          description: The secret, or `null` while the servers use the one that they were set up with.
          content: {application/json: {schema: {type: string, nullable: true}}}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}
    put:
      tags: [ACL]
      operationId: replaceBackupSecret
      summary: Replace the secret for backups on all servers
      description: Requires `acl:write`. Not available to other datacenters.
      requestBody:
        required: true
        content: {text/plain: {schema: {type: string, description: 32 random bytes in Base64.}}}
      responses:
        "200": {description: The secret was replaced.}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/alerts/test:
    put:
      tags: [Operations]
      operationId: testAlerts
      summary: Post a test message to the agent's webhook
      description: Never forwarded. Requires `agent:write` on the agent.
      responses:
        "200":
          description: The receiver has accepted the message.
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

  /v1/tribune/ca/rotate:
    post:
      tags: [ACL]
      operationId: rotateCA
      summary: Start a rotation of the built-in CA
      description: The servers complete it by themselves. Requires `acl:write`.
      parameters:
        - $ref: "#/components/parameters/Datacenter"
      responses:
        "200":
          description: The progress of the rotation.
          content: {application/json: {schema: {$ref: "#/components/schemas/CAStatus"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        default: {$ref: "#/components/responses/Error"}

components:
  securitySchemes:
    TokenHeader: {type: apiKey, in: header, name: X-Consul-Token}
    BearerToken: {type: http, scheme: bearer}

  parameters:
    Datacenter:
      {name: dc, in: query, description: The datacenter to query. Defaults to the agent's., schema: {type: string}}
    Index:
      name: index
      in: query
      description: Block until the result has changed since the response that had this `X-Consul-Index`.
      schema: {type: integer, format: int64, minimum: 0}
    Wait:
      name: wait
      in: query
      description: The longest time to block, such as `30s`. Limited by the setting `max_query_time`.
      schema: {type: string}
    Stale:
      name: stale
      in: query
      description: Allow any server to respond from its own state, even without a leader.
      allowEmptyValue: true
      schema: {type: string}
    Consistent:
      name: consistent
      in: query
      description: Confirm leadership with a quorum before responding.
      allowEmptyValue: true
      schema: {type: string}
    Limit:
      name: limit
      in: query
      description: The largest number of entries to return. Values above 1,000 are treated as 1,000.
      schema: {type: integer, minimum: 1, default: 100}
    Node: {name: node, in: query, description: Return only entries of this node., schema: {type: string}}
    Service: {name: service, in: query, description: Return only entries of this service., schema: {type: string}}

  headers:
    Index:
      description: The value to pass as `index` in the next blocking query.
      schema: {type: integer, format: int64}

  responses:
    Done:
      description: The change is committed.
      content: {application/json: {schema: {type: boolean, enum: [true]}}}
    BadRequest:
      description: A parameter or the body is invalid.
      content: {text/plain: {schema: {type: string}}}
    Forbidden:
      description: The token is unknown or lacks a permission.
      content: {text/plain: {schema: {type: string}}}
    Error:
      description: |
        Another error: 401 from the ACL endpoints if ACLs are disabled, 429 if the client exceeds a limit, or 500 if
        there is no leader or the datacenter is unreachable.
      content: {text/plain: {schema: {type: string}}}

  schemas:
    CAStatus:
      type: object
      properties:
        Generation: {type: integer, description: The number of rotations that have been started.}
        Rotating: {type: boolean, description: Whether the servers still trust an old root.}
        OutdatedHosts: {type: array, items: {$ref: "#/components/schemas/OutdatedPeer"}}
        OutdatedDatacenters: {type: array, items: {$ref: "#/components/schemas/OutdatedPeer"}}
    OutdatedPeer:
      type: object
      description: A host or a datacenter that has not confirmed the current step of a rotation.
      properties:
        Name: {type: string}
        Reachable: {type: boolean}
    TagShare:
      type: object
      description: The optional fields are missing if the token may not read the nodes of all instances.
      required: [Tag, Share, WantedPercent]
      properties:
        Tag: {type: string, description: Empty for the instances that have none of the rule's tags.}
        Share: {type: integer}
        WantedPercent: {type: number}
        EffectivePercent: {type: number}
        IPv4Percent: {type: number, description: The share of A questions. Present only if it differs.}
        IPv6Percent: {type: number, description: The share of AAAA questions. Present only if it differs.}
        Healthy: {type: integer}
        Instances: {type: integer}
    NodeLease:
      type: object
      required: [Node, TTL, IdleSeconds]
      properties:
        Node: {type: string}
        TTL: {type: string, examples: [1h0m0s]}
        IdleSeconds: {type: integer, description: Seconds since the last renewal or election.}

    TakeoverJob:
      type: object
      properties:
        ID: {type: string}
        Steps: {type: array, items: {type: string}, description: The steps that have been started.}
        Canceled: {type: boolean, description: Whether the operator has asked to stop.}
        Conversion:
          type: array
          nullable: true
          items:
            type: object
            properties:
              Kind: {type: string}
              Outcome: {type: string, enum: [Converted, Skipped, Rejected]}
              Count: {type: integer}
              Reason: {type: string}
              Examples: {type: array, items: {type: string}}
        Findings:
          type: array
          items:
            type: object
            properties:
              Severity: {type: string, enum: [Note, Warning, Error]}
              Risk: {type: string, description: The name by which a warning is accepted.}
              Text: {type: string}
        PauseMillis: {type: integer, nullable: true}
        WaitsAt: {type: string, enum: [Prepared, Announced], description: Omitted unless the job waits.}
        Done: {type: boolean}
        Error: {type: string, nullable: true}

    Status: {type: string, enum: [passing, warning, critical]}
    SummaryStatus: {type: string, enum: [passing, warning, critical, maintenance]}
    Resource:
      type: string
      enum: [acl, agent, event, intention, key, keyring, mesh, node, operator, peering, query, service, session]
    Access: {type: string, enum: [read, list, write], description: "`list` applies only to keys."}
    FailingSince:
      type: string
      format: date-time
      description: |
        When the earliest of the currently failing checks entered its status. Absent if all checks pass, or if that
        was before the start of the history.
    Unanswered:
      type: array
      items: {type: string}
      description: Servers whose counts are missing from the response, each with the reason.

    ServiceSummary:
      type: object
      description: All fields but `Since`, `DownSince` and `DownIndex` are present, unless the request has `brief`.
      required: [Name]
      properties:
        Name: {type: string}
        Tags: {type: array, items: {type: string}, description: The union of the tags of all instances.}
        Passing: {type: integer, description: "Instances whose checks all pass, including those of their node."}
        Warning: {type: integer, description: Instances whose worst check is a warning.}
        Critical: {type: integer, description: Instances with a critical check that are not in maintenance.}
        Maintenance: {type: integer, description: "Instances that are in maintenance, or whose node is."}
        Since: {$ref: "#/components/schemas/FailingSince"}
        DownSince:
          type: string
          format: date-time
          description: |
            When the service lost its last usable instance. Absent if it has one, or if all instances are in maintenance.
            A server that has restarted since reports when the last of the current instances became critical, if it knows.
        DownIndex: {type: integer, description: "The index of the write that began the outage, if the server knows it."}

    ServiceDigest:
      type: object
      required: [Services, ServiceCount, InstanceCount]
      properties:
        Services: {type: array, items: {$ref: "#/components/schemas/ServiceSummary"}}
        ServiceCount: {type: integer, description: "All services, listed or not."}
        InstanceCount: {type: integer, description: The instances of all services.}

    ServicePresence:
      type: object
      required: [Datacenter, Passing, Warning, Critical, AgeSeconds]
      properties:
        Datacenter: {type: string}
        Passing: {type: integer}
        Warning: {type: integer}
        Critical: {type: integer}
        AgeSeconds: {type: integer, description: Time since the counts were last confirmed; 0 if they are local.}

    NodeSummary:
      type: object
      required: [Node, Address, Status, Instances, Critical]
      properties:
        Node: {type: string}
        Address: {type: string}
        Status: {$ref: "#/components/schemas/SummaryStatus"}
        Zone: {type: string, description: "The node's availability zone. Absent if it has none."}
        External: {type: boolean, description: "True for a node without a liveness check, and otherwise absent."}
        Instances: {type: integer, description: Service instances on the node.}
        Critical: {type: integer, description: "Critical checks on the node, except those in maintenance."}
        Since: {$ref: "#/components/schemas/FailingSince"}

    InstanceSummary:
      type: object
      required: [Service, ServiceID, Node, Address, Port, Status]
      properties:
        Service: {type: string}
        ServiceID: {type: string}
        Node: {type: string}
        Address: {type: string, description: "The address of the instance, or of its node if it has none."}
        Port: {type: integer}
        Status: {$ref: "#/components/schemas/SummaryStatus"}

    Callers:
      type: object
      required: [Service, Complete, CountedSince, DelaySeconds, Callers, Datacenters]
      properties:
        Service: {type: string, description: The name in lowercase.}
        Complete: {type: boolean, description: Whether no datacenter has a gap.}
        CountedSince: {type: string, description: The latest of these times in `Datacenters`.}
        DelaySeconds: {type: integer, description: More recent lookups may not be listed yet.}
        Callers:
          type: array
          items:
            type: object
            properties:
              Node: {type: string, description: "Empty if the host is no node, and `(hidden)` without `node:read`."}
              Address: {type: string, description: Empty if it is unknown.}
              Datacenter: {type: string, description: Where the lookup was made.}
              Protocol: {type: string, description: "`DNS`, `HTTP`, `xDS`, `Nacos`, or empty if it is unknown."}
              Program: {type: string, description: The first word of the `User-Agent` header.}
              AskedFor:
                type: string
                description: A datacenter, `_all`, `_group` for a sameness group, `(several)`, or empty if it named none.
              PreparedQuery: {type: boolean}
              Agent: {type: string, description: The agent that received the lookup.}
              CountedIn: {type: string, description: "The datacenter that counted it, if not the caller's own."}
              LastLookup: {type: string, format: date-time}
              Open: {type: integer, description: Blocking queries and subscriptions in progress.}
        Datacenters:
          type: array
          items:
            type: object
            properties:
              Name: {type: string}
              CountedSince: {type: string, description: "A time, or empty if it is restricted or has not responded."}
              HasService: {type: boolean, description: Whether its catalog has the service now.}
              Gaps:
                type: array
                items:
                  type: object
                  properties:
                    Reason: {type: string}
                    Nodes: {type: array, items: {type: string}}
                    Until: {type: string, description: "When it ended, or empty while it lasts."}

    ServiceDemand:
      type: object
      required: [Unanswered, Services]
      properties:
        Unanswered: {$ref: "#/components/schemas/Unanswered"}
        Services:
          type: array
          items:
            type: object
            required: [Service, PerSecond, Waiting]
            properties:
              Service: {type: string, description: The name in lowercase.}
              PerSecond: {type: number, description: "HTTP requests and DNS questions, averaged over about 30 s."}
              Waiting: {type: integer, description: Blocking queries in progress.}
              Clients:
                type: array
                description: Present only with the `service` parameter, and only if there are clients.
                items: {$ref: "#/components/schemas/ServiceClient"}

    ServiceClient:
      type: object
      required: [Address, Program, PerSecond, Waiting, LastAsked]
      properties:
        Address: {type: string, description: "The address of the client, or of the client agent that it used."}
        Program:
          type: string
          description: The first word of the `User-Agent` header, `DNS`, `Nacos`, `tribune-watch` or `datacenter NAME`.
        PerSecond: {type: number}
        Waiting: {type: integer}
        LastAsked: {type: string, format: date-time}

    Servers:
      type: object
      required: [Servers, Versions]
      properties:
        Servers: {type: array, items: {$ref: "#/components/schemas/Server"}, description: Sorted by name.}
        Versions:
          type: object
          additionalProperties: {type: integer}
          description: The number of servers and client agents by Tribune version.

    Server:
      type: object
      required: [Name, Address, Alive, Version, CertificateExpires, Disk]
      properties:
        Name: {type: string}
        Address: {type: string, description: The RPC address with its port.}
        Alive: {type: boolean}
        Version: {type: string}
        CertificateExpires: {type: string, format: date-time, nullable: true}
        Disk:
          type: object
          nullable: true
          description: Null without `operator:read`, and if the server has no data directory or takes over 500 ms.
          required: [DataBytes, AvailableBytes, TotalBytes]
          properties:
            DataBytes: {type: integer, format: int64, description: The space that the data directory takes.}
            AvailableBytes: {type: integer, format: int64, description: The free space on its file system.}
            TotalBytes: {type: integer, format: int64, description: The size of its file system.}

    StateSize:
      type: object
      required: [Bytes, CatalogBytes, KeyBytes, SessionBytes, ACLBytes, OtherBytes, Prefixes, Services]
      properties:
        Bytes: {type: integer, format: int64, description: The sum of the five parts.}
        CatalogBytes: {type: integer, format: int64}
        KeyBytes: {type: integer, format: int64}
        SessionBytes: {type: integer, format: int64}
        ACLBytes: {type: integer, format: int64}
        OtherBytes: {type: integer, format: int64, description: Prepared queries and configuration entries.}
        Prefixes:
          type: array
          items: {$ref: "#/components/schemas/NamedSize"}
          description: The five largest. The empty name stands for the keys without a slash.
        Services: {type: array, items: {$ref: "#/components/schemas/NamedSize"}, description: The five largest.}

    NamedSize:
      type: object
      required: [Name, Bytes]
      properties:
        Name: {type: string}
        Bytes: {type: integer, format: int64}

    HistoryPage:
      type: object
      required: [Cursor, Changes]
      properties:
        Cursor: {type: string, description: Pass as `after` to get newer changes.}
        Older: {type: string, description: Pass as `before` to get older changes. Absent if there are none.}
        RetainedSince:
          type: string
          format: date-time
          description: With `reverse`, the time before which changes may have expired.
        Changes: {type: array, items: {$ref: "#/components/schemas/Change"}}

    Change:
      type: object
      description: Fields that do not apply to the kind of change are absent.
      required: [Cursor, Index, Time, Kind, What]
      properties:
        Cursor: {type: string, description: The position after this change.}
        Index: {type: integer, format: int64, description: The `ModifyIndex` of the change; 0 for a gap.}
        Time: {type: string, format: date-time, description: When the responding server recorded the change.}
        Kind:
          type: string
          enum: [node, instance, check, key, session, acl, config, leader, datacenter, purge, gap]
          description: A `gap` marks a period for which this server has no complete record.
        What:
          type: string
          description: |
            Depends on `Kind`. Node, instance, check and ACL: `added`, `changed` or `removed`. Key: `written`,
            `removed`, `locked` or `freed`. Session: `began` or `ended`. Leader: `elected`. Datacenter: `unreachable`
            or `reachable`. Purge: `purged`. Gap: `incomplete`.
        Node: {type: string, description: "The affected node, or the elected server."}
        Address: {type: string}
        Port: {type: integer}
        Service: {type: string}
        ServiceID: {type: string}
        CheckID: {type: string}
        CheckName: {type: string}
        From: {$ref: "#/components/schemas/Status"}
        To: {$ref: "#/components/schemas/Status"}
        Output: {type: string, description: The beginning of the check's output.}
        Key: {type: string}
        Flags: {type: integer, minimum: 0}
        Value: {type: string, format: byte, description: The new value or ACL definition. Absent if it is too long.}
        ValueBytes: {type: integer, description: The length of the new value.}
        Previous: {type: string, format: byte, description: The old value. Absent if it is too long to keep.}
        PreviousBytes: {type: integer, description: The length of the old value.}
        Fields:
          type: array
          description: What changed in a node, an instance or the definition of a check. Equal values are hidden ones.
          items:
            type: object
            required: [Field, From, To]
            properties: {Field: {type: string}, From: {type: string}, To: {type: string}}
        Withheld:
          type: string
          enum: [permission, unreadable, purged]
          description: >-
            Why the values of a key and their lengths are absent. Without `key:write`, only the key's current value is
            shown.
        Session: {type: string}
        SessionName: {type: string}
        Reason: {type: string, description: Why the session ended.}
        Term: {type: integer, format: int64, description: The Raft term of the new leader.}
        Datacenter: {type: string, description: The remote datacenter whose reachability changed.}
        Object:
          type: string
          enum: [token, policy, role, auth-method, binding-rule, acl-sharing, sameness-group, exported-services,
                 service-traffic, restriction, key, prefix]
        ObjectID: {type: string, description: "The ID of the ACL object; for a token, its accessor ID."}
        ObjectName: {type: string, description: "The name or description of the ACL object or setting, or what was purged."}
        Author:
          type: object
          description: The client that requested the change. Requires `acl:read`. Unknown fields are empty.
          required: [AccessorID, Description, Address, Agent, Datacenter]
          properties:
            AccessorID: {type: string}
            Description: {type: string, description: The token's description at the time of the change.}
            Address: {type: string, description: The address from which a server received the request.}
            Agent: {type: string, description: The server to which the client sent the request.}
            Datacenter: {type: string, description: The datacenter in which the request entered.}
            Person: {$ref: "#/components/schemas/SignedInPerson"}
            Descendant: {type: boolean, description: Whether the token only descends from that person's login.}
            ReportedAddress: {type: string, description: The client's address according to the forwarding node.}
            ReportedAgent: {type: string, description: The receiving agent according to the forwarding node.}

    CheckStatusTime:
      type: object
      description: Has either `Since` or `Before`.
      required: [Node, CheckID, CheckName, Status]
      properties:
        Node: {type: string}
        Service: {type: string}
        ServiceID: {type: string}
        CheckID: {type: string}
        CheckName: {type: string}
        Status: {$ref: "#/components/schemas/Status"}
        Since: {type: string, format: date-time, description: When the check entered this status.}
        Before: {type: string, format: date-time, description: An upper bound if the exact time is unknown.}

    SignedInPerson:
      type: object
      description: The person who signed in with a token, or from whose login it descends.
      required: [AuthMethod, Subject, Name]
      properties: {AuthMethod: {type: string}, Subject: {type: string}, Name: {type: string}}

    PermissionHolders:
      type: object
      properties:
        Datacenter: {type: string}
        DefaultPolicy: {type: string, enum: [allow, deny]}
        AllowedByDefault: {type: boolean, description: Whether every token without a rule for it has the permission.}
        Anonymous: {type: boolean, description: Whether a request without a token has it.}
        TokenCount: {type: integer, description: Includes the tokens beyond `limit`.}
        Tokens: {type: array, items: {$ref: "#/components/schemas/PermissionHolder"}}
        Roles: {type: array, items: {$ref: "#/components/schemas/PermissionHolder"}}
        Policies: {type: array, items: {$ref: "#/components/schemas/PermissionHolder"}}
        BindingRules:
          type: array
          items:
            type: object
            properties:
              ID: {type: string}
              AuthMethod: {type: string}
              Selector: {type: string}
              BindType: {type: string}
              BindName: {type: string}
              GrantingName: {type: string, description: The name that it must bind. `*` stands for any text.}
        UnseenDatacenters:
          type: array
          description: The datacenters whose local tokens and binding rules are not included.
          items: {type: string}

    PermissionHolder:
      type: object
      required: [ID, Name, Rule, GrantedBy]
      properties:
        ID: {type: string, description: "For a token, its accessor ID."}
        Name: {type: string, description: "For a token, its description."}
        Person: {$ref: "#/components/schemas/SignedInPerson"}
        Rule: {type: string, description: The deciding rule. Empty if the default policy decided.}
        GrantedBy: {$ref: "#/components/schemas/Explanation/properties/GrantedBy"}

    Explanation:
      type: object
      required: [Allowed, Rule, DefaultPolicy, GrantedBy, Change]
      properties:
        Allowed: {type: boolean}
        Rule: {type: string, description: The deciding rule. Empty if the default policy decided.}
        DefaultPolicy: {type: string, enum: [allow, deny]}
        GrantedBy:
          type: array
          description: The sources from which the token has the deciding rule.
          items:
            type: object
            properties:
              Role: {$ref: "#/components/schemas/Link"}
              Policy: {$ref: "#/components/schemas/Link"}
              TemplatedPolicy: {type: string}
              Name: {type: string, description: The name variable of the templated policy.}
        Change:
          type: object
          description: The smallest change of rules that reverses the decision.
          required: [Add]
          properties:
            Replace: {type: string, description: The rule to remove.}
            Add: {type: string, description: The rule to add.}

    Link:
      type: object
      required: [ID, Name]
      properties:
        ID: {type: string}
        Name: {type: string}

    Refusals:
      type: object
      required: [DefaultPolicy, Unanswered, Refusals]
      properties:
        DefaultPolicy: {type: string, enum: [allow, deny]}
        Unanswered: {$ref: "#/components/schemas/Unanswered"}
        Refusals:
          type: array
          items:
            type: object
            required: [AccessorID, Description, Resource, Access, Names, Count, Last, DryRun]
            properties:
              AccessorID: {type: string, description: Requests without a token count as the anonymous token.}
              Description: {type: string, description: The description of the token.}
              Resource: {$ref: "#/components/schemas/Resource"}
              Access: {$ref: "#/components/schemas/Access"}
              Names:
                type: array
                items: {type: string}
                description: Up to 16 of the affected names. An empty name stands for a list of all names.
              Count: {type: integer, format: int64}
              Last: {type: string, format: date-time}
              DryRun: {type: boolean, description: True if the default policy `allow` let the request through.}

    DatacenterState:
      type: object
      description: The fields from `Reason` on require `operator:read`.
      required: [Name, State, Drained, Servers, ServersAlive, RoundTrip]
      properties:
        Name: {type: string}
        State:
          type: string
          description: "`local`, `direct`, `relayed via NAME`, `inbound only`, `unreachable` or `removed`."
        Relay: {type: string, description: The datacenter through which it is reached. Present if the link is relayed.}
        Trust: {type: string, enum: [trusted, not added, restricted], description: Absent if it was removed.}
        Removed: {type: boolean, description: Present if an operator has removed it.}
        Drained: {type: boolean, description: Whether an operator has drained it for maintenance.}
        Since:
          type: string
          format: date-time
          description: When it entered that state or the server started. Absent if it was removed.
        Servers: {type: integer, description: Servers that have not left.}
        ServersAlive: {type: integer, description: Zero while it is unreachable or removed.}
        RoundTrip: {type: number, nullable: true, description: In seconds.}
        Reason: {type: string, description: Why it is not reached directly.}
        Primary: {type: string, description: The datacenter that it treats as the primary. Empty without ACLs.}
        Version: {type: string, description: The distinct versions of its servers.}
        CertificateExpires: {type: string, format: date-time, nullable: true, description: The earliest of its servers.}
        CacheAge: {type: number, nullable: true, description: Seconds since its cached services were confirmed.}
        ClusterID: {type: string, description: The cluster that owns the name.}
    KeyReplication:
      type: object
      properties:
        Allowed:
          type: array
          items: {type: object, properties: {Prefix: {type: string}, To: {type: string}}}
        Copies:
          type: array
          items:
            type: object
            properties:
              Prefix: {type: string}
              From: {type: string}
              Bytes: {type: integer, description: "The names, the values, and 256 bytes for each key."}
              BytesMax: {type: integer}
              IsComplete: {type: boolean, description: Whether the first copy is complete.}
              LagSeconds:
                type: integer
                nullable: true
                description: The longest that the keys can be behind the source. Zero if current, `null` if unknown.
              Failure:
                type: string
                nullable: true
                description: >-
                  Why the copy is frozen: `unreachable`, `no-leader`, `not-federated`, `unsupported`, `not-allowed`,
                  `source-is-copy`, `other-origin`, `too-large`, `invalid-page`, `not-committed` or `diverged`. Later
                  versions may add others.
              FailureDetail:
                type: string
                description: The error with which this datacenter has refused the changes. Omitted if it has not.
              IsBehind:
                type: boolean
                description: Whether the copy is not frozen, but gets the changes too slowly. Omitted if false.
              SessionKeys:
                type: integer
                description: The number of keys that end with a session of the source. Omitted if there are none.
    AddDatacenterOutcome:
      type: object
      required: [TakeoverAllowed, ACLsShared, Primary]
      properties:
        TakeoverAllowed: {type: boolean, description: Whether this request opened the name to another cluster.}
        ACLsShared: {type: boolean, description: Whether this request let the datacenter replicate ACLs.}
        Primary: {type: string, description: The primary datacenter. Empty if ACLs are disabled.}
    InvitationRequest:
      type: object
      required: [Role]
      properties:
        Role: {type: string, enum: [client, server, datacenter]}
        Datacenter: {type: string, description: The name of the invited datacenter. Only for the role `datacenter`.}
        Restricted: {type: boolean, default: false, description: Only for the role `datacenter`.}
        Replace: {type: string, description: "The node name that it may take from its holder, or a prefix and `*`."}
        MaxUses: {type: integer, minimum: 1, maximum: 1000000, default: 1, description: Must be 1 for a datacenter.}
        TTL: {type: string, default: 24h, description: From `1s` to `8760h`.}
        Addresses:
          type: array
          maxItems: 16
          items: {type: string}
          description: The servers as `host:port`. Defaults to the addresses that they advertise.

    Invitation:
      type: object
      required: [ID, Role, Restricted, Status, Uses, MaxUses, CreateTime, ExpirationTime]
      properties:
        ID: {type: string, format: uuid}
        Role: {type: string, enum: [client, server, datacenter]}
        Datacenter: {type: string, description: The name of the invited datacenter.}
        Restricted: {type: boolean}
        Replace: {type: string, description: The node names that it may take from their holders.}
        Status: {type: string, enum: [open, used, expired, revoked]}
        Uses: {type: integer}
        MaxUses: {type: integer}
        LastUser: {type: string, description: The node or datacenter that redeemed it last.}
        CreateTime: {type: string, format: date-time}
        ExpirationTime: {type: string, format: date-time}
        Origin: {$ref: "#/components/schemas/CredentialOrigin"}
        Code: {type: string, description: The secret line for `tribune join`.}

    CredentialOrigin:
      type: object
      description: Who made a credential. It is omitted if that is unknown.
      properties:
        Person:
          type: object
          description: The person who signed in, or from whose login it descends.
          required: [AuthMethod, Subject, Name]
          properties:
            AuthMethod: {type: string}
            Subject: {type: string}
            Name: {type: string}
        Maker: {type: string, description: "What made it, such as the description of a token."}
        Ancestors: {type: array, items: {type: string}, description: "Accessor IDs, the nearest first."}
        Partial: {type: boolean, description: Whether a part of the descent is missing.}

    LastUse:
      type: object
      description: Empty if the token was never used.
      properties:
        Time: {type: string, format: date-time, description: The start of the hour of the last known use.}
        CountedSince: {type: string, format: date-time, description: "The start of the record, if the token is older."}
        Incomplete: {type: boolean, description: Whether a server or datacenter has not responded.}

    TokenDependent:
      type: object
      required: [Datacenter, Kind, Name, AccessorID]
      properties:
        Datacenter: {type: string}
        Kind: {type: string, enum: [instance, agent, query, replication]}
        Name: {type: string}
        Node: {type: string}
        AccessorID: {type: string}

    TokenUsage:
      type: object
      required: [Tokens, Dependents, Unreported, Gaps]
      properties:
        Tokens:
          type: object
          description: By accessor ID.
          additionalProperties:
            type: object
            required: [LastUse]
            properties:
              Origin: {$ref: "#/components/schemas/CredentialOrigin"}
              LastUse: {$ref: "#/components/schemas/LastUse"}
        Dependents: {type: array, items: {$ref: "#/components/schemas/TokenDependent"}}
        Unreported: {type: array, items: {type: string}, description: The agents that have not reported their tokens.}
        Gaps: {type: array, items: {type: string}, description: Why uses and dependents may be missing.}

    Credential:
      type: object
      required: [ID, Description, Global, Management]
      properties:
        ID: {type: string, description: "An accessor ID, ID or name."}
        Description: {type: string}
        Global: {type: boolean}
        Management: {type: boolean, description: "Whether it is a token with `acl:write`."}
        AuthMethod: {type: string}
        Origin: {$ref: "#/components/schemas/CredentialOrigin"}
        LastUse: {$ref: "#/components/schemas/LastUse"}

    Credentials:
      type: object
      required: [Tokens, Invitations, Hosts, Datacenters, AuthMethods, Dependents, Unreported, Gaps]
      properties:
        Tokens: {type: array, items: {$ref: "#/components/schemas/Credential"}}
        Invitations: {type: array, items: {$ref: "#/components/schemas/Credential"}, description: The open ones.}
        Hosts: {type: array, items: {$ref: "#/components/schemas/Credential"}}
        Datacenters: {type: array, items: {$ref: "#/components/schemas/Credential"}}
        AuthMethods: {type: array, items: {$ref: "#/components/schemas/Credential"}}
        Dependents: {type: array, items: {$ref: "#/components/schemas/TokenDependent"}}
        Unreported: {type: array, items: {type: string}}
        Gaps: {type: array, items: {type: string}}

    EnrolledHost:
      type: object
      required: [Node, Server, Absent, Address, CreateTime, Invitation]
      properties:
        Node: {type: string}
        Server: {type: boolean}
        Absent: {type: boolean, description: Whether it has left or was offline for too long. Its name is then free.}
        Address: {type: string, description: Empty if its node is not in the catalog or is hidden from the token.}
        CreateTime: {type: string, format: date-time}
        Invitation: {type: string, description: The ID of the invitation that it has used. Empty for a first server.}

    Expulsion:
      type: object
      required: [Node, Server, Index, Invitation, InvitationStatus, OtherHosts]
      properties:
        Node: {type: string}
        Server: {type: boolean}
        Index: {type: integer, format: int64}
        Invitation: {type: string, description: The ID of the invitation that it had used. Empty for a first server.}
        InvitationStatus: {type: string, description: The status of that invitation. Empty if it has been deleted.}
        OtherHosts: {type: integer, description: The number of enrolled hosts that have used the same invitation.}

    ACLDatacenter:
      type: object
      required: [Datacenter]
      properties:
        Datacenter: {type: string}
        AccessorID: {type: string, description: The replication token. Absent if the datacenter was added by name.}
