//! `provider=aws`: the running EC2 instances that have a tag.

mod signing_context;

use bytes::Bytes;
use reqsign_aws_v4::{
    AssumeRoleWithWebIdentityCredentialProvider, Credential, ECSCredentialProvider, EMPTY_STRING_SHA256,
    EnvCredentialProvider, IMDSv2CredentialProvider, IMDSv2RegionProvider, RequestSigner, StaticCredentialProvider,
};
use reqsign_core::{Context, ProvideCredentialDyn, SignRequest as _};
use serde::Deserialize;

use crate::ADDRESSES_MAX;
use crate::arguments::JoinStringPairs;
use signing_context::signing_context;

/// Instances per request. Each takes about five kilobytes.
const PAGE_INSTANCES: &str = "200";

pub(crate) struct AwsInstances {
    tag_key: String,
    tag_value: String,
    region: Option<String>,
    endpoint: Option<String>,
    /// The access key ID and its secret.
    access_key: Option<(String, String)>,
    address_of: fn(Ec2Instance) -> Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Ec2Page {
    reservation_set: Ec2List<Ec2Reservation>,
    #[serde(default)]
    next_token: String,
}

#[derive(Deserialize)]
struct Ec2List<T> {
    #[serde(default = "Vec::new")]
    item: Vec<T>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Ec2Reservation {
    instances_set: Ec2List<Ec2Instance>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Ec2Instance {
    private_ip_address: Option<String>,
    /// The public IPv4 address.
    ip_address: Option<String>,
    network_interface_set: Option<Ec2List<Ec2Interface>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Ec2Interface {
    ipv6_addresses_set: Option<Ec2List<Ec2Ipv6Address>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Ec2Ipv6Address {
    ipv6_address: String,
}

impl AwsInstances {
    pub(crate) fn parse(arguments: &mut JoinStringPairs) -> Result<Self, String> {
        let tag_key = arguments.require("tag_key")?;
        let tag_value = arguments.require("tag_value")?;
        let address_of: fn(Ec2Instance) -> _ = match arguments.take("addr_type").as_deref() {
            None | Some("private_v4") => |instance| instance.private_ip_address,
            Some("public_v4") => |instance| instance.ip_address,
            Some("public_v6") => first_ipv6_address,
            Some(_) => return Err("addr_type must be private_v4, public_v4 or public_v6".to_owned()),
        };

        if arguments.take("service").is_some_and(|service| service != "ec2") {
            return Err(
                "only service=ec2 is built in; use \"exec=discover -q addrs provider=aws …\" instead".to_owned()
            );
        }

        let id = arguments.take("access_key_id");
        let secret = arguments.take("secret_access_key");
        if id.is_some() != secret.is_some() {
            return Err("access_key_id and secret_access_key must be given together".to_owned());
        }
        let region = arguments.take("region");
        let endpoint = arguments.take("endpoint");
        Ok(Self { tag_key, tag_value, region, endpoint, access_key: id.zip(secret), address_of })
    }

    pub(crate) async fn discover(&self) -> Result<Vec<String>, String> {
        let context = signing_context().await?;
        let region = self.find_region(&context).await?;
        let credential = self.find_credential(&context, &region).await?;
        let signer = RequestSigner::new("ec2", &region);
        let mut addresses = Vec::new();
        let mut next = String::new();
        loop {
            let request = http::Request::get(self.page_url(&region, &next));
            let request = request.header("x-amz-content-sha256", EMPTY_STRING_SHA256).body(Bytes::new());
            let (mut head, body) =
                request.map_err(|error| format!("invalid endpoint or region: {error}"))?.into_parts();
            let signed = signer.sign_request(&context, &mut head, Some(&credential), None).await;
            signed.map_err(|error| format!("failed to sign the request: {error}"))?;

            let response = context.http_send_as_string(http::Request::from_parts(head, body)).await;
            let response = response.map_err(|error| format!("DescribeInstances: {error}"))?;
            if !response.status().is_success() {
                // The message can quote the signed request, so only the code is reported.
                let code = response.body().split_once("<Code>").and_then(|(_, rest)| rest.split_once('<'));
                return Err(format!("DescribeInstances: {} {}", response.status(), code.unwrap_or_default().0));
            }

            next = self.read_page(response.body(), &mut addresses)?;
            if next.is_empty() || addresses.len() >= ADDRESSES_MAX {
                return Ok(addresses);
            }
        }
    }

    async fn find_region(&self, context: &Context) -> Result<String, String> {
        let variable = |name| context.env_var(name).filter(|region| !region.is_empty());
        match self.region.clone().or_else(|| variable("AWS_REGION")).or_else(|| variable("AWS_DEFAULT_REGION")) {
            Some(region) => Ok(region),
            None => {
                let found = IMDSv2RegionProvider::new().resolve_region(context).await;
                let found =
                    found.map_err(|error| format!("failed to read the instance's region ({error}): add region="));
                found?.ok_or_else(|| "the instance metadata is disabled: add region=".to_owned())
            }
        }
    }

    /// A source that is configured but fails is an error. The instance's role is probably not what was meant then.
    async fn find_credential(&self, context: &Context, region: &str) -> Result<Credential, String> {
        let sources: Vec<Box<dyn ProvideCredentialDyn<Credential = Credential>>> = match &self.access_key {
            Some((id, secret)) => vec![Box::new(StaticCredentialProvider::new(id, secret))],
            None => vec![
                Box::new(EnvCredentialProvider::new()),
                Box::new(AssumeRoleWithWebIdentityCredentialProvider::new().with_region(region.to_owned())),
                Box::new(ECSCredentialProvider::new()),
                Box::new(IMDSv2CredentialProvider::new()),
            ],
        };
        for source in sources {
            let found = source.provide_credential_dyn(context).await;
            let describe = |error: reqsign_core::Error| format!("{error} {}", error.context().join(", "));
            if let Some(credential) =
                found.map_err(|error| format!("failed to get credentials: {}", describe(error)))?
            {
                return Ok(credential);
            }
        }
        Err("found no credentials in the join string, the environment or the instance's role".to_owned())
    }

    fn page_url(&self, region: &str, next: &str) -> String {
        let suffix = if region.starts_with("cn-") { ".cn" } else { "" };
        let endpoint = self.endpoint.clone().unwrap_or_else(|| format!("ec2.{region}.amazonaws.com{suffix}"));
        let scheme = if endpoint.contains("://") { "" } else { "https://" };
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs([("Action", "DescribeInstances"), ("Version", "2016-11-15"), ("MaxResults", PAGE_INSTANCES)])
            .extend_pairs([("Filter.1.Name", &format!("tag:{}", self.tag_key)), ("Filter.1.Value.1", &self.tag_value)])
            .extend_pairs([("Filter.2.Name", "instance-state-name"), ("Filter.2.Value.1", "running")])
            .extend_pairs((!next.is_empty()).then_some(("NextToken", next)))
            .finish();
        // Signature Version 4 allows only this encoding of a space.
        format!("{scheme}{}/?{}", endpoint.trim_end_matches('/'), query.replace('+', "%20"))
    }

    /// Adds the addresses in a response, and returns the token of the next page.
    fn read_page(&self, body: &str, addresses: &mut Vec<String>) -> Result<String, String> {
        let page: Ec2Page = quick_xml::de::from_str(body).map_err(|error| format!("invalid response: {error}"))?;
        let instances = page.reservation_set.item.into_iter().flat_map(|it| it.instances_set.item);
        addresses.extend(instances.filter_map(self.address_of).filter(|address| !address.is_empty()));
        Ok(page.next_token)
    }
}

fn first_ipv6_address(instance: Ec2Instance) -> Option<String> {
    let interfaces = instance.network_interface_set?.item.into_iter();
    interfaces.filter_map(|it| it.ipv6_addresses_set).flat_map(|set| set.item).map(|it| it.ipv6_address).next()
}

#[cfg(test)]
mod tests {
    use reqsign_core::StaticEnv;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    const PAGE: &str = "<DescribeInstancesResponse><reservationSet><item><instancesSet>\
        <item><networkInterfaceSet><item><privateIpAddress>10.9.9.9</privateIpAddress>\
        <ipv6AddressesSet><item><ipv6Address>2001:db8::1</ipv6Address></item></ipv6AddressesSet></item>\
        </networkInterfaceSet><privateIpAddress>10.0.0.1</privateIpAddress></item>\
        <item><privateIpAddress>10.0.0.2</privateIpAddress><ipAddress>192.0.2.2</ipAddress></item>\
        </instancesSet></item></reservationSet><nextToken>n</nextToken></DescribeInstancesResponse>";

    /// Responds to every request with `body`, which serves as both the token and the region.
    async fn serve_metadata(listener: TcpListener, body: &str) {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut lines = BufReader::new(&mut stream).lines();
            while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
            let response =
                format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    async fn find_region_in_metadata(body: &str) -> Result<String, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let envs = [("AWS_EC2_METADATA_SERVICE_ENDPOINT".to_owned(), endpoint)].into();
        let context = signing_context().await.unwrap().with_env(StaticEnv { home_dir: None, envs });
        let instances = AwsInstances::parse(&mut JoinStringPairs::parse("tag_key=a tag_value=b").unwrap()).unwrap();
        tokio::select! {
            found = instances.find_region(&context) => found,
            () = serve_metadata(listener, body) => unreachable!(),
        }
    }

    #[tokio::test]
    async fn the_default_region_is_that_of_the_instance() {
        assert_eq!(find_region_in_metadata("eu-west-1").await.as_deref(), Ok("eu-west-1"));
    }

    #[tokio::test]
    async fn a_failure_to_read_the_region_names_its_cause() {
        let error = find_region_in_metadata("<html>").await.unwrap_err();
        assert!(error.contains("invalid IMDS region response") && error.contains("add region="), "{error}");
    }

    #[test]
    fn each_address_type_selects_its_own_field() {
        let read = |kind: &str| {
            let mut arguments = JoinStringPairs::parse(&format!("tag_key=a tag_value=b addr_type={kind}")).unwrap();
            let mut addresses = Vec::new();
            assert_eq!(AwsInstances::parse(&mut arguments).unwrap().read_page(PAGE, &mut addresses).unwrap(), "n");
            addresses.join(" ")
        };
        let expected = ["10.0.0.1 10.0.0.2", "192.0.2.2", "2001:db8::1"];
        assert_eq!(["private_v4", "public_v4", "public_v6"].map(read), expected);
    }
}
