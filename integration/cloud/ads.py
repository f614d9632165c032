"""A raw client of the aggregated discovery service, for what real clients do not show or do not send."""

import collections
import queue
import threading
import time

import grpc

from agents import DEADLINE_SECONDS
from deployment import APP_TOKEN

SERVICE = "/envoy.service.discovery.v3.AggregatedDiscoveryService"
LISTENER = "type.googleapis.com/envoy.config.listener.v3.Listener"
CLUSTER = "type.googleapis.com/envoy.config.cluster.v3.Cluster"
ASSIGNMENT = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"

# Stands for the assignment of a name that has the error PERMISSION_DENIED.
DENIED = "status 7"

Response = collections.namedtuple("Response", "version type nonce resources errors")
Endpoint = collections.namedtuple("Endpoint", "address priority datacenter zone weight locality_weight")


def encode(number, value):
    """Encodes a length-delimited protobuf field."""
    value = value.encode() if isinstance(value, str) else value
    encoded, length = bytearray([number << 3 | 2]), len(value)
    while length > 127:
        encoded.append(length & 127 | 128)
        length >>= 7
    return bytes([*encoded, length]) + value


class Message:
    """A decoded protobuf message with integer and length-delimited fields."""

    def __init__(self, data):
        self.fields = collections.defaultdict(list)
        self._data, self._position = data, 0
        while self._position < len(data):
            key, value = self._varint(), self._varint()
            if key & 7 == 2:
                self._position += value
                value = data[self._position - value : self._position]
            self.fields[key >> 3].append(value)

    def _varint(self):
        value = shift = 0
        while True:
            byte = self._data[self._position]
            self._position += 1
            value |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    def all(self, number):
        return [Message(data) for data in self.fields[number]]

    def __getitem__(self, number):
        return Message(b"".join(self.fields[number]))

    def text(self, number):
        return b"".join(self.fields[number]).decode()

    def integer(self, number):
        return sum(self.fields[number])


def encode_node(zone="", **metadata):
    entries = b"".join(encode(1, encode(1, key) + encode(2, encode(3, value))) for key, value in metadata.items())
    return encode(1, "test") + encode(3, entries) + encode(4, encode(2, zone))


def encode_request(type_url, names, node=b"", reply_to=None, error=None):
    request = (node and encode(2, node)) + b"".join(encode(3, name) for name in names) + encode(4, type_url)
    if reply_to:
        request += encode(5, reply_to.nonce) + (encode(6, encode(2, error)) if error else encode(1, reply_to.version))
    return request


def decode_response(data):
    message = Message(data)
    resources = {resource.text(1): resource for resource in (wrapper[2] for wrapper in message.all(2))}
    errors = {error[1].text(1): f"status {error[2].integer(1)}" for error in message.all(7)}
    return Response(message.text(1), message.text(4), message.text(5), resources, errors)


def endpoints(assignment):
    """Returns the endpoints of a ClusterLoadAssignment."""
    found = []
    for group in assignment.all(2):
        for endpoint in group.all(2):
            socket = endpoint[1][1][1]
            place = group.integer(5), group[1].text(1), group[1].text(2)
            weights = endpoint[4].integer(1), group[3].integer(1)
            found.append(Endpoint(f"{socket.text(2)}:{socket.integer(3)}", *place, *weights))
    return found


def priorities(assignment):
    """Returns the set of addresses at each priority."""
    found = endpoints(assignment)
    count = max((endpoint.priority + 1 for endpoint in found), default=0)
    return [{endpoint.address for endpoint in found if endpoint.priority == priority} for priority in range(count)]


class Stream:
    """A stream on a connection of its own, closed at the end of `test`. `metadata` is that of its node."""

    def __init__(self, test, target, token=APP_TOKEN, header=None, credentials=None, reads=True, **metadata):
        # Without BDP probes, the receive window stays at 64 KiB.
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)]
        self.channel = (
            grpc.secure_channel(target, credentials, options) if credentials else grpc.insecure_channel(target, options)
        )
        self.node = encode_node(**metadata, **({"token": token} if token else {}))
        self.requests, self.responses = queue.Queue(), queue.Queue()
        self.names, self.assignments = {}, {}
        method = self.channel.stream_stream(f"{SERVICE}/StreamAggregatedResources")
        self.call = method(iter(self.requests.get, None), metadata=[("x-consul-token", header)] if header else [])
        test.addCleanup(self.close)
        if reads:
            self.start_reading()

    def start_reading(self):
        def read():
            try:
                for data in self.call:
                    self.responses.put(decode_response(data))
            except grpc.RpcError as error:
                self.responses.put(error)

        threading.Thread(target=read, daemon=True).start()

    def close(self):
        self.call.cancel()
        self.requests.put(None)
        self.channel.close()

    def request(self, type_url, names, reply_to=None, error=None):
        """Sends a request. Like real clients, it identifies the node in the first one only."""
        self.requests.put(encode_request(type_url, names, self.node, reply_to, error))
        self.node, self.names[type_url] = b"", names
        return self

    def watch(self, *names):
        return self.request(ASSIGNMENT, names)

    def receive(self, timeout=DEADLINE_SECONDS):
        """Returns the next response. Raises `grpc.RpcError` if the stream has failed, or `queue.Empty`."""
        response = self.responses.get(timeout=timeout)
        if isinstance(response, grpc.RpcError):
            raise response
        if response.type == ASSIGNMENT:
            self.assignments.update(response.resources | response.errors)
        return response

    def wait_until(self, read, expected):
        """Receives and acknowledges responses until `read`, given the last one, returns `expected`."""
        deadline, found = time.monotonic() + DEADLINE_SECONDS, "no response"
        while found != expected:
            try:
                response = self.receive(max(0, deadline - time.monotonic()))
            except queue.Empty:
                raise AssertionError(f"expected {expected!r}, found {found!r}") from None
            self.request(response.type, self.names[response.type], reply_to=response)
            found = read(response)

    def expect(self, expected, view=priorities):
        """Waits until `view` of the assignment of each name in the dictionary `expected` has the value given there."""

        def read(_response):
            found = {name: self.assignments[name] for name in expected if name in self.assignments}
            return {name: value if isinstance(value, str) else view(value) for name, value in found.items()}

        if read(None) != expected:
            self.wait_until(read, expected)

    def expect_denial(self, reason):
        """Asserts that the stream ends with PERMISSION_DENIED, without sending or removing a resource before."""
        try:
            while True:
                response = self.receive()
                assert response.type == ASSIGNMENT and not response.resources, response
        except grpc.RpcError as error:
            assert error.code() == grpc.StatusCode.PERMISSION_DENIED and reason in error.details(), error
