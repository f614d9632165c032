//! Handlers for `/nacos/v1/cs/configs` and `/nacos/v2/cs/config`. Listening is in `listener`.

use std::num::NonZeroUsize;

use http::HeaderValue;
use http::header::CONTENT_TYPE;
use serde::Serialize;
use serde_json::json;

use super::envelope::v2_response;
use super::parameters::RequestParameters;
use super::{HttpResponse, json_response, text_response};
use crate::agent_api::NacosCaller;
use crate::configs::{ConfigAttributes, ConfigPublication, ConfigSearch, StoredConfig, refuse_variants};
use crate::error::Error;
use crate::names::{ConfigName, DEFAULT_NAMESPACE, or_default};
use crate::server::NacosServer;

/// Parameters with which the console selects another operation on the same path. Ignoring `beta`, for example, would
/// delete a configuration instead of ending its gray release.
const CONSOLE_OPERATIONS: [&str; 6] = ["beta", "export", "exportV2", "import", "clone", "delType"];

struct ConfigRequest<'a> {
    server: &'a NacosServer,
    caller: &'a NacosCaller,
    parameters: &'a RequestParameters<'a>,
    tenant: &'a str,
}

/// A configuration in a search result, or in the response to `show=all`.
#[derive(Serialize)]
struct ConfigDetails<'a> {
    id: String,
    #[serde(flatten)]
    name: &'a ConfigName,
    content: &'a str,
    md5: String,
    r#type: &'a str,
    #[serde(flatten)]
    attributes: &'a ConfigAttributes,
}

/// Handles a request for `path`, which is relative to `/nacos/`.
pub(super) async fn handle(
    server: &NacosServer,
    caller: &NacosCaller,
    method: &str,
    path: &str,
    parameters: &RequestParameters<'_>,
) -> Result<HttpResponse, Error> {
    refuse_variants(|name| parameters.text_or_header(name))?;
    if let Some(name) = CONSOLE_OPERATIONS.into_iter().find(|name| !matches!(parameters.text(name), "" | "false")) {
        // Not status 404, which would say that the configuration does not exist.
        return Err(Error::Invalid(Error::Unsupported(format!("the parameter {name}")).to_string()));
    }

    let request = ConfigRequest { server, caller, parameters, tenant: tenant(path, parameters)? };
    match (method, path) {
        ("GET", "v1/cs/configs") if parameters.get("search").is_some() => request.search().await,
        ("GET", "v1/cs/configs") if parameters.get("show").is_some() => request.show().await,
        ("GET", "v1/cs/configs") => request.get(content_response).await,
        ("POST", "v1/cs/configs") => request.publish().await.and_then(|()| json_response(&true)),
        ("DELETE", "v1/cs/configs") => request.remove().await.and_then(|()| json_response(&true)),
        ("GET", "v2/cs/config") => request.get(|config| v2_response(&config.text)).await,
        ("POST", "v2/cs/config") => request.publish().await.and_then(|()| v2_response(&true)),
        ("DELETE", "v2/cs/config") => request.remove().await.and_then(|()| v2_response(&true)),
        ("GET", "v2/cs/config/searchDetail") => request.search().await,
        _ => Err(Error::Unsupported(format!("{method} /nacos/{path}"))),
    }
}

impl ConfigRequest<'_> {
    fn name(&self) -> Result<ConfigName, Error> {
        ConfigName::new(self.tenant, self.parameters.text("group"), self.parameters.text("dataId"))
    }

    async fn get(&self, respond: fn(&StoredConfig) -> Result<HttpResponse, Error>) -> Result<HttpResponse, Error> {
        let config = self.name()?.get(&self.server.api, self.caller).await?;
        let mut response = respond(&config)?;
        let md5 = config.md5();
        let headers = [
            ("cache-control", "no-cache,no-store"),
            ("config-type", config.type_name),
            ("content-md5", md5.as_str()),
            ("encrypted-data-key", config.attributes.encrypted_data_key.as_str()),
        ];
        for (name, value) in headers.into_iter().filter(|(_, value)| !value.is_empty()) {
            let value = HeaderValue::from_str(value).map_err(|_| Error::Failed(format!("the {name} is invalid")))?;
            response.headers_mut().insert(name, value);
        }
        Ok(response)
    }

    async fn show(&self) -> Result<HttpResponse, Error> {
        if self.parameters.text("show") != "all" {
            return Err(Error::Invalid("show must be all".to_owned()));
        }
        let name = self.name()?;
        let config = name.details(&self.server.api, self.caller).await?;
        if config.text.is_empty() {
            // Nacos reports a missing configuration with status 200 here.
            return Ok(text_response(String::new()));
        }
        json_response(&ConfigDetails::new(&name, &config))
    }

    async fn search(&self) -> Result<HttpResponse, Error> {
        let conditions = self.search_conditions()?;
        let number = self.parameters.parse::<NonZeroUsize>("pageNo")?.ok_or_else(|| Error::missing("pageNo"))?.get();
        let size = self.parameters.parse::<NonZeroUsize>("pageSize")?.ok_or_else(|| Error::missing("pageSize"))?.get();

        let _permit = self.server.searches.acquire().await.map_err(|_| Error::stopping())?;
        let found = conditions.run(&self.server.api, self.caller.token.as_ref()).await?;
        let page = found.iter().skip(size.saturating_mul(number - 1)).take(size);
        let items: Vec<_> = page.map(|(name, config)| ConfigDetails::new(name, config)).collect();
        json_response(&json!({
            "totalCount": found.len(),
            "pageNumber": number,
            "pagesAvailable": found.len().div_ceil(size),
            "pageItems": items,
        }))
    }

    fn search_conditions(&self) -> Result<ConfigSearch<'_>, Error> {
        let parameters = self.parameters;
        Ok(ConfigSearch {
            has_patterns: match parameters.text("search") {
                "accurate" => false,
                "blur" | "" => true,
                _ => return Err(Error::Invalid("search must be accurate or blur".to_owned())),
            },
            tenant: self.tenant,
            group: parameters.text("group"),
            data_id: parameters.text("dataId"),
            app_name: parameters.text("appName"),
            tags: parameters.text("config_tags"),
            types: parameters.text("types"),
            content: parameters.text("config_detail"),
        })
    }

    async fn publish(&self) -> Result<(), Error> {
        let parameters = self.parameters;
        let md5 = parameters.text_or_header("casMd5");
        let publication = ConfigPublication::new(parameters.text("content"), md5, |name| parameters.text(name))?;
        self.name()?.publish(&self.server.api, self.caller, publication).await
    }

    async fn remove(&self) -> Result<(), Error> {
        if !self.parameters.text_or_header("casMd5").is_empty() {
            return Err(Error::Invalid("casMd5 is not supported for a deletion".to_owned()));
        }
        self.name()?.remove(&self.server.api, self.caller).await
    }
}

impl<'a> ConfigDetails<'a> {
    fn new(name: &'a ConfigName, config: &'a StoredConfig) -> Self {
        Self {
            id: config.create_index.to_string(),
            name,
            content: &config.text,
            md5: config.md5(),
            r#type: config.type_name,
            attributes: &config.attributes,
        }
    }
}

/// Returns the namespace. Ignoring the parameter of the other API version would address the wrong one.
fn tenant<'a>(path: &str, parameters: &'a RequestParameters<'_>) -> Result<&'a str, Error> {
    let name = if path == "v2/cs/config" { "namespaceId" } else { "tenant" };
    let tenant = parameters.text(name);
    let mut given = ["tenant", "namespaceId"].into_iter().filter_map(|name| parameters.get(name));
    if given.any(|it| it != or_default(tenant, DEFAULT_NAMESPACE)) {
        return Err(Error::Invalid(format!("this path takes the namespace in the parameter {name}")));
    }
    Ok(tenant)
}

/// HTML and XML are served as plain text, so that a browser does not run scripts in them.
fn content_response(config: &StoredConfig) -> Result<HttpResponse, Error> {
    let mut response = text_response(config.text.clone());
    if config.type_name == "json" {
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json;charset=UTF-8"));
    }
    Ok(response)
}
