"""A local AWS: moto for EC2, behind a server that checks signatures and also serves credentials."""

import atexit
import collections
import functools
import http.client
import http.server
import json
import re
import subprocess
import sys
import threading
from urllib.parse import parse_qsl, urlencode

import boto3
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from agents import environment, eventually, free_port

REGION = "eu-west-1"
# Instances per page. EC2 may return fewer than the client asks for.
PAGE_SIZE = 2
IMDS_TOKEN = "imds-session"
ECS_TOKEN = "ecs-authorization"
WEB_IDENTITY = "hidden-web-identity"
# The credentials of each source, whose name is the access key. All secrets contain "hidden", which no log may show.
CREDENTIALS = {
    source: Credentials(source, f"hidden/{source}+secret", None if source == "string" else f"hidden-{source}-session")
    for source in ("string", "environment", "webidentity", "ecs", "imds")
}

SignedRequest = collections.namedtuple("SignedRequest", "source region parameters")


@functools.cache
def moto_port():
    port = free_port()
    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    process = subprocess.Popen(command, env=environment(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    atexit.register(process.wait)
    atexit.register(process.kill)
    eventually(lambda: send_to_moto(port, "GET", "/moto-api/", None, {}))
    return port


def send_to_moto(port, *request):
    connection = http.client.HTTPConnection("127.0.0.1", port)
    try:
        connection.request(*request)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def ec2_client():
    keys = {"aws_access_key_id": "test", "aws_secret_access_key": "test"}
    return boto3.client("ec2", REGION, endpoint_url=f"http://127.0.0.1:{moto_port()}", **keys)


def ec2_error(status, code):
    return status, f"<Response><Errors><Error><Code>{code}</Code><Message>Refused</Message></Error></Errors></Response>"


def temporary_credentials(source):
    keys = CREDENTIALS[source]
    fields = {"AccessKeyId": keys.access_key, "SecretAccessKey": keys.secret_key, "Token": keys.token}
    return json.dumps({"Code": "Success", **fields, "Expiration": "2099-01-01T00:00:00Z"})


class Aws(http.server.ThreadingHTTPServer):
    """Serves until the end of `test`. `requests` lists the EC2 requests that had a valid signature."""

    def __init__(self, test):
        super().__init__(("127.0.0.1", 0), AwsHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests = []
        # Maps the parameters of an EC2 request to a status and a body that replace moto's, or to None.
        self.override = lambda parameters: None
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()
        test.addCleanup(self.server_close)
        test.addCleanup(self.shutdown)


class AwsHandler(http.server.BaseHTTPRequestHandler):
    def respond(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        path, _, query = self.path.partition("?")
        parameters = dict(parse_qsl(query) + parse_qsl(body.decode()))
        if path.startswith("/latest/"):
            status, text = self.instance_metadata(path)
        elif path == "/ecs":
            status, text = (
                (200, temporary_credentials("ecs")) if self.headers["Authorization"] == ECS_TOKEN else (401, "")
            )
        elif parameters.get("Action") == "AssumeRoleWithWebIdentity":
            status, text = self.web_identity(parameters)
        else:
            status, text = self.ec2(body, parameters)
        self.send_response(status)
        self.send_header("Content-Length", len(text.encode()))
        self.end_headers()
        self.wfile.write(text.encode())

    do_GET = do_POST = do_PUT = respond

    def log_message(self, *_arguments):
        pass

    def instance_metadata(self, path):
        """Serves IMDSv2 only."""
        if (self.command, path) == ("PUT", "/latest/api/token"):
            return (200, IMDS_TOKEN) if self.headers["X-aws-ec2-metadata-token-ttl-seconds"] else (400, "")
        if self.headers["X-aws-ec2-metadata-token"] != IMDS_TOKEN:
            return 401, ""
        documents = {
            "/latest/meta-data/placement/region": REGION,
            "/latest/dynamic/instance-identity/document": json.dumps({"region": REGION}),
            "/latest/meta-data/iam/security-credentials/": "role",
            "/latest/meta-data/iam/security-credentials/role": temporary_credentials("imds"),
        }
        return (200, documents[path]) if path in documents else (404, "")

    def web_identity(self, parameters):
        if parameters.get("WebIdentityToken") != WEB_IDENTITY or not {"RoleArn", "RoleSessionName"} <= set(parameters):
            return 400, "<ErrorResponse><Error><Code>InvalidIdentityToken</Code></Error></ErrorResponse>"
        fields = json.loads(temporary_credentials("webidentity").replace('"Token"', '"SessionToken"'))
        text = "".join(f"<{name}>{value}</{name}>" for name, value in fields.items() if name != "Code")
        for name in ["Credentials", "AssumeRoleWithWebIdentityResult", "AssumeRoleWithWebIdentityResponse"]:
            text = f"<{name}>{text}</{name}>"
        return 200, text

    def ec2(self, body, parameters):
        signer = self.verify_signature(body)
        if not signer:
            return ec2_error(401, "AuthFailure")
        self.server.requests.append(SignedRequest(*signer, parameters))
        headers = {"Authorization": self.headers["Authorization"], "Content-Type": "application/x-www-form-urlencoded"}
        form = urlencode({**parameters, "MaxResults": PAGE_SIZE})
        return self.server.override(parameters) or send_to_moto(moto_port(), "POST", "/", form, headers)

    def verify_signature(self, body):
        """Signs the request again with botocore. Returns the access key and the region if the signatures are equal."""
        pattern = (
            r"AWS4-HMAC-SHA256 Credential=(\w+)/\d+/([\w-]+)/ec2/aws4_request, ?SignedHeaders=(\S+), ?Signature=(\w+)"
        )
        match = re.fullmatch(pattern, self.headers.get("Authorization", ""))
        if not match or match[1] not in CREDENTIALS:
            return None
        source, region, signed, signature = match.groups()
        headers = {name: self.headers[name] for name in signed.split(";")}
        path, _, query = self.path.partition("?")
        request = AWSRequest(self.command, self.server.url + path, headers, body, parse_qsl(query))
        request.context["timestamp"] = self.headers["X-Amz-Date"]
        auth = SigV4Auth(CREDENTIALS[source], "ec2", region)
        expected = auth.signature(auth.string_to_sign(request, auth.canonical_request(request)), request)
        is_valid = signature == expected and self.headers["X-Amz-Security-Token"] == CREDENTIALS[source].token
        return (source, region) if is_valid else None
