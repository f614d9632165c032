"""`provider=aws`: which instances it finds, and with which credentials and region."""

import json
import uuid

from agents import NETWORK, new_address, new_directory, start_agent, wait_for
from aws import CREDENTIALS, ECS_TOKEN, REGION, WEB_IDENTITY, Aws, ec2_client, ec2_error
from joining import SERVER, JoinTest, gossip, wan_server

KEYS = f"access_key_id=string secret_access_key={CREDENTIALS['string'].secret_key}"


class AwsTest(JoinTest):
    @classmethod
    def setUpClass(cls):
        cls.ec2 = ec2_client()
        vpc = cls.ec2.create_vpc(CidrBlock=f"{NETWORK}.0/24")["Vpc"]["VpcId"]
        cls.subnet = cls.ec2.create_subnet(VpcId=vpc, CidrBlock=f"{NETWORK}.0/24")["Subnet"]["SubnetId"]
        cls.image = cls.ec2.describe_images()["Images"][0]["ImageId"]

    def setUp(self):
        self.aws = Aws(self)
        self.tag = str(uuid.uuid4())
        self.instances = {}
        self.env = {"AWS_EC2_METADATA_SERVICE_ENDPOINT": self.aws.url}

    def launch(self, address=None, key="cluster", value=None):
        """Starts a tagged instance without a public address, and returns its private address."""
        address = address or new_address()
        interface = {"SubnetId": self.subnet, "PrivateIpAddress": address, "AssociatePublicIpAddress": False}
        reservation = self.ec2.run_instances(
            ImageId=self.image,
            MinCount=1,
            MaxCount=1,
            NetworkInterfaces=[{"DeviceIndex": 0, **interface}],
            TagSpecifications=[{"ResourceType": "instance", "Tags": [{"Key": key, "Value": value or self.tag}]}],
        )
        self.instances[address] = reservation["Instances"][0]["InstanceId"]
        return address

    def string(self, rest=f"region={REGION} {KEYS}"):
        return f"provider=aws tag_key=cluster tag_value={self.tag} endpoint={self.aws.url} {rest}"

    def web_identity(self, token):
        """Returns the environment of an EKS pod."""
        file = new_directory() / "token"
        file.write_text(token)
        role = "arn:aws:iam::123456789012:role/tribune"
        return {"AWS_WEB_IDENTITY_TOKEN_FILE": str(file), "AWS_ROLE_ARN": role, "AWS_ENDPOINT_URL_STS": self.aws.url}

    def discover(self, *rest, **env):
        found = self.attempt(self.string(*rest), env={**self.env, **env})
        self.assertNotIn("hidden", self.log)
        return found

    def test_three_servers_with_the_same_string_form_a_datacenter(self):
        config = {"server": True, "bootstrap_expect": 3, "retry_join": [self.string("")]}
        servers = [start_agent(self, config, address=self.launch(), env=self.env) for _ in range(3)]
        for server in servers:
            wait_for(lambda: len(server.get("/v1/status/peers")), 3)
            server.wait_for_leader()

    def test_an_instance_that_starts_later_is_found(self):
        agent = start_agent(self, {"retry_join": [self.string()]}, env=self.env)
        wait_for(lambda: bool(self.aws.requests), True)
        self.assert_joins(agent, start_agent(self, SERVER, address=self.launch()))

    def test_an_instance_that_found_only_itself_keeps_looking(self):
        agent = start_agent(self, {"retry_join": [self.string()]}, address=self.launch(), env=self.env)
        wait_for(lambda: bool(self.aws.requests), True)
        self.assert_joins(agent, start_agent(self, SERVER, address=self.launch()))

    def test_datacenters_federate(self):
        first = start_agent(self, wan_server(), address=self.launch())
        second = start_agent(self, wan_server("dc2", retry_join_wan=[self.string()]), env=self.env)
        self.assert_joins(second, first, "?wan=1")

    def test_only_running_instances_with_the_tag_are_tried(self):
        running, stopped, terminated = (self.launch() for _ in range(3))
        self.ec2.stop_instances(InstanceIds=[self.instances[stopped]])
        self.ec2.terminate_instances(InstanceIds=[self.instances[terminated]])
        self.launch(value="other")
        self.launch(key="other")
        self.assertEqual(self.discover(), gossip(running))

    def test_quoted_tags_may_contain_special_characters(self):
        address = self.launch(key="aws cluster:name", value='a "b" & c=d+é/~*')
        string = rf'provider=aws tag_key="aws cluster:name" tag_value="a \"b\" & c=d+é/~*" endpoint={self.aws.url}'
        self.assertEqual(self.attempt(string, env=self.env), gossip(address))

    def test_all_pages_are_read(self):
        addresses = [self.launch() for _ in range(5)]
        self.assertEqual(self.discover(), gossip(*addresses))
        self.assertEqual(["NextToken" in request.parameters for request in self.aws.requests], [False, True, True])

    def test_the_address_is_that_of_the_instance_and_not_of_another_interface(self):
        address = self.launch()
        interface = self.ec2.create_network_interface(SubnetId=self.subnet, PrivateIpAddress=new_address())
        identifier = interface["NetworkInterface"]["NetworkInterfaceId"]
        self.ec2.attach_network_interface(
            NetworkInterfaceId=identifier, InstanceId=self.instances[address], DeviceIndex=1
        )
        self.assertEqual(self.discover(), gossip(address))

    def test_public_v4_omits_instances_without_a_public_address(self):
        private, public = self.launch(), new_address()
        self.launch()
        allocation = self.ec2.allocate_address(Domain="vpc", Address=public)["AllocationId"]
        self.ec2.associate_address(AllocationId=allocation, InstanceId=self.instances[private])
        self.assertEqual(self.discover("addr_type=public_v4"), gossip(public))

    def test_public_v6_is_the_address_of_an_interface(self):
        # moto assigns no loopback IPv6 addresses.
        response = """<DescribeInstancesResponse xmlns="http://ec2.amazonaws.com/doc/2016-11-15/">
            <reservationSet><item><instancesSet><item>
                <instanceState><code>16</code><name>running</name></instanceState>
                <privateIpAddress>127.0.0.2</privateIpAddress>
                <networkInterfaceSet><item>
                    <ipv6AddressesSet><item><ipv6Address>::1</ipv6Address></item></ipv6AddressesSet>
                </item></networkInterfaceSet>
            </item></instancesSet></item></reservationSet>
        </DescribeInstancesResponse>"""
        self.aws.override = lambda _: (200, response)
        self.assertEqual(self.discover("addr_type=public_v6"), gossip("[::1]"))

    def test_the_first_source_of_credentials_is_used(self):
        address, keys = self.launch(), CREDENTIALS["environment"]
        identity = self.web_identity(WEB_IDENTITY)
        ecs = {
            "AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{self.aws.url}/ecs",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN": ECS_TOKEN,
        }
        variables = {
            "AWS_ACCESS_KEY_ID": keys.access_key,
            "AWS_SECRET_ACCESS_KEY": keys.secret_key,
            "AWS_SESSION_TOKEN": keys.token,
        }
        for source, rest, env in [
            ("imds", "", {}),
            ("ecs", "", ecs),
            ("webidentity", "", {**ecs, **identity}),
            ("environment", "", {**ecs, **identity, **variables}),
            ("string", KEYS, {**ecs, **identity, **variables}),
        ]:
            with self.subTest(source):
                self.assertEqual(self.discover(rest, **env), gossip(address), self.log)
                self.assertEqual(self.aws.requests[-1].source, source)

    def test_a_rejected_web_identity_is_reported(self):
        env = {**self.web_identity("hidden-expired"), "AWS_EC2_METADATA_DISABLED": "true"}
        self.assertEqual(self.discover(f"region={REGION}", **env), set())
        self.assertRegex(self.log, "WARN.*InvalidIdentityToken")

    def test_the_first_source_of_a_region_is_used(self):
        both = {"AWS_REGION": "us-east-2", "AWS_DEFAULT_REGION": "us-west-1"}
        for region, rest, env in [
            (REGION, "", {}),
            ("us-west-1", "", {"AWS_DEFAULT_REGION": "us-west-1"}),
            ("us-east-2", "", both),
            ("us-west-2", "region=us-west-2", both),
        ]:
            with self.subTest(region):
                self.discover(rest, **env)
                self.assertEqual(self.aws.requests[-1].region, region)

    def test_a_wrong_secret_is_reported_but_not_shown(self):
        self.launch()
        string = self.string("access_key_id=string secret_access_key=hidden-wrong")
        lists = {"retry_join": [string], "retry_join_wan": [string]}
        config = {**wan_server(), **lists, "log_level": "trace", "telemetry": {"prometheus_retention_time": "1h"}}
        # It elects no leader, because it cannot rule out a cluster at the addresses that it fails to find.
        agent = start_agent(self, config, env=self.env)
        wait_for(lambda: agent.metric("tribune_join_discovery_failures") >= 2, True)
        wait_for(lambda: "AuthFailure" in agent.log(), True)
        description = json.dumps(agent.get("/v1/agent/self"))
        reports = [description, json.dumps(agent.get("/v1/tribune/datacenters")), agent.log()]
        self.assertEqual([line for report in reports for line in report.splitlines() if "hidden-wrong" in line], [])

    def test_a_failure_does_not_keep_other_strings_from_being_tried(self):
        other = new_address()
        for response in [ec2_error(503, "RequestLimitExceeded"), (200, "<html>a proxy</html>"), (200, "")]:
            with self.subTest(response):
                self.aws.override = lambda _: response
                self.assertEqual(self.attempt(self.string(), other, env=self.env), gossip(other))
                self.assertRegex(self.log, "WARN.*provider=aws")
