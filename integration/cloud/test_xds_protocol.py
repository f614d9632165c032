"""The discovery protocol and its limits, observed on raw streams."""

import grpc

from ads import ASSIGNMENT, CLUSTER, LISTENER, SERVICE, Stream, priorities
from agents import DEADLINE_SECONDS, wait_for
from deployment import DeploymentTest, new_name

A, B = "127.0.0.1:1", "127.0.0.1:2"
SECRET = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret"


class ProtocolTest(DeploymentTest):
    def setUp(self):
        super().setUp()
        self.agent = self.deployment.client

    def stream(self, **options):
        return Stream(self, self.agent.xds, **options)

    def watch_registered(self):
        """Returns a stream on a service with one instance, and its first response."""
        self.register(A)
        self.stream().watch(self.name).expect({self.name: [{A}]})
        stream = self.stream().watch(self.name)
        return stream, stream.receive()

    def assert_rejected(self, stream):
        with self.assertRaises(grpc.RpcError) as caught:
            stream.receive()
        self.assertIn(caught.exception.code(), [grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.RESOURCE_EXHAUSTED])

    def test_neither_an_ack_nor_an_irrelevant_change_gets_a_response(self):
        stream, first = self.watch_registered()
        stream.request(ASSIGNMENT, [self.name], reply_to=first)
        self.register(A, Meta={"version": "2"})
        self.assertEqual(stream.request(LISTENER, [self.name]).receive().type, LISTENER)
        self.register(B)
        second = stream.receive()
        self.assertEqual(priorities(second.resources[self.name]), [{A, B}])
        self.assertNotEqual(second.version, first.version)
        self.assertNotEqual(second.nonce, first.nonce)

    def test_a_nack_is_counted_and_logged_once_and_gets_no_response(self):
        stream, response = self.watch_registered()
        before = self.agent.metric("tribune_xds_nacks")
        stream.request(ASSIGNMENT, [self.name], reply_to=response, error="rejected by the test")
        wait_for(lambda: self.agent.metric("tribune_xds_nacks"), before + 1)
        self.register(B)
        response = stream.receive()
        self.assertEqual(priorities(response.resources[self.name]), [{A, B}])
        stream.request(ASSIGNMENT, [self.name], reply_to=response, error="rejected by the test")
        wait_for(lambda: self.agent.metric("tribune_xds_nacks"), before + 2)
        wait_for(lambda: self.agent.log().count("rejected by the test"), 1)

    def test_a_response_has_all_requested_listeners_or_clusters(self):
        for type_url in [LISTENER, CLUSTER]:
            stream, response = self.stream(), None
            for names in [["a"], ["a", "b"], ["b"]]:
                response = stream.request(type_url, names, reply_to=response).receive()
                self.assertEqual((response.type, sorted(response.resources)), (type_url, names))

    def test_a_name_that_is_requested_again_is_sent_again(self):
        stream, response = self.watch_registered()
        stream.request(ASSIGNMENT, ["other"], reply_to=response)
        stream.expect({"other": []})
        del stream.assignments[self.name]
        stream.watch("other", self.name).expect({self.name: [{A}]})

    def test_wildcard_clusters_follow_the_catalog(self):
        for agent in self.deployment.entry_points:
            name = new_name()
            stream = Stream(self, agent.xds).request(CLUSTER, [])
            stream.wait_until(lambda response: name in response.resources, False)
            self.register(A, name=name, ID=name)
            stream.wait_until(lambda response: name in response.resources, True)
            agent.put("/v1/catalog/deregister", {"Node": "host", "ServiceID": name})
            stream.wait_until(lambda response: name in response.resources, False)

    def test_wildcard_listeners_and_other_types_are_empty(self):
        stream = self.stream()
        for type_url, names in [(LISTENER, []), (SECRET, ["certificate"])]:
            response = stream.request(type_url, names).receive()
            self.assertEqual((response.type, response.resources), (type_url, {}))
            stream.request(type_url, names, reply_to=response)
        self.assertEqual(stream.request(CLUSTER, ["a"]).receive().type, CLUSTER)

    def test_other_methods_are_unimplemented(self):
        other = "/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints"
        with grpc.insecure_channel(self.agent.xds) as channel:
            for method in [f"{SERVICE}/DeltaAggregatedResources", other]:
                call = channel.stream_stream(method)(iter([b""]), timeout=DEADLINE_SECONDS)
                self.assertEqual(call.code(), grpc.StatusCode.UNIMPLEMENTED, method)

    def test_a_stream_may_have_4096_names(self):
        names = [f"name{number}" for number in range(4097)]
        self.assertEqual(len(self.stream().request(CLUSTER, names[:4096]).receive().resources), 4096)
        self.assert_rejected(self.stream().request(CLUSTER, names))
        self.assert_rejected(self.stream().watch(*names))

    def test_a_name_may_have_255_bytes(self):
        self.stream().watch("a" * 255).expect({"a" * 255: []})
        self.assert_rejected(self.stream().watch("a" * 256))

    def test_a_malformed_request_ends_only_its_stream(self):
        healthy, _ = self.watch_registered()
        stream = self.stream()
        stream.requests.put(b"\xff\xff\xff")
        self.assertRaises(grpc.RpcError, stream.receive)
        self.register(B)
        healthy.expect({self.name: [{A, B}]})

    def test_a_client_that_does_not_read_delays_nobody_and_skips_updates(self):
        reader, _ = self.watch_registered()
        stalled = self.stream(reads=False)
        before = self.agent.metric("tribune_xds_responses")
        # This response of about 2 MB fills the flow-control window and all buffers.
        stalled.request(LISTENER, [f"{number:0200}" for number in range(2000)])
        wait_for(lambda: self.agent.metric("tribune_xds_responses") > before, True)
        stalled.watch(self.name)
        for port in range(100, 120):
            self.register(A, Port=port)
            reader.expect({self.name: [{f"127.0.0.1:{port}"}]})

        stalled.start_reading()
        self.assertEqual(stalled.receive().type, LISTENER)
        # Besides the last update, one may have been on its way to the connection.
        updates = [priorities(stalled.receive().resources[self.name])]
        if updates != [[{"127.0.0.1:119"}]]:
            self.assertEqual(priorities(stalled.receive().resources[self.name]), [{"127.0.0.1:119"}], updates)
