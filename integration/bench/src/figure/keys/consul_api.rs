//! Keys, locks and watches through Consul's HTTP API, which Tribune also serves.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use memchr::memmem::{find, find_iter};
use serde::Deserialize;
use serde_json::Value;

use super::{Consistency, KeyClient, LockRecipe, PREFIX, PREFIX_KEYS, WATCHED_KEY, Watched};
use crate::wire::{Connection, Response, request, with_header};

/// A connection, and the session and watch that it may have.
pub(super) struct ConsulKeyClient {
    connection: Connection,
    session: String,
    subject: Watched,
    /// The index of the last response to the watch.
    index: u64,
    /// The position of that response, if it had only changes.
    cursor: String,
}

/// The head of a response to `?changes`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KeyChanges {
    cursor: String,
    /// Whether the response has all keys.
    complete: bool,
}

impl ConsulKeyClient {
    async fn send(&mut self, method: &str, target: &str, body: &str) -> Result<Response> {
        self.connection.send(&request(method, target, body)).await?.successful()
    }

    /// Sends a write to a key, and returns whether it was applied.
    async fn write(&mut self, target: &str, value: &str) -> Result<bool> {
        Ok(self.send("PUT", target, value).await?.body.starts_with(b"true"))
    }

    /// Waits for the next response to the watch, or the next part of its stream.
    async fn next_delivery(&mut self) -> Result<Vec<u8>> {
        let index = self.index;
        let (target, keys) = match self.subject {
            Watched::Key => (format!("/v1/kv/{WATCHED_KEY}?index={index}"), 1),
            Watched::Prefix => (format!("/v1/kv/{PREFIX}?recurse&index={index}"), PREFIX_KEYS),
            Watched::PrefixChanges => {
                (format!("/v1/kv/{PREFIX}?recurse&changes={}&index={index}", self.cursor), PREFIX_KEYS)
            }
            Watched::PrefixFeed => return self.connection.next_chunk().await,
        };
        let response = self.send("GET", &target, "").await?;
        self.index = response.index.context("response has no X-Consul-Index")?;

        // A server that ignores `changes` sends the whole list, which is an array.
        if response.body.starts_with(b"{") {
            let changes: KeyChanges = serde_json::from_slice(&response.body)?;
            self.cursor = changes.cursor;
            if !changes.complete {
                return Ok(response.body);
            }
        }
        let count = find_iter(&response.body, b"\"Key\":").count();
        ensure!(count == keys, "{target} returned {count} of {keys} keys");
        Ok(response.body)
    }
}

impl KeyClient for ConsulKeyClient {
    async fn connect(address: SocketAddr) -> Result<Self> {
        Ok(Self {
            connection: Connection::open(address).await?,
            session: String::new(),
            subject: Watched::Key,
            index: 0,
            cursor: String::new(),
        })
    }

    async fn put(&mut self, key: &str, value: &str) -> Result<()> {
        ensure!(self.write(&format!("/v1/kv/{key}"), value).await?, "the write to {key} was not applied");
        Ok(())
    }

    async fn has(&mut self, key: &str, value: &str, consistency: Consistency) -> Result<bool> {
        let mode = match consistency {
            Consistency::Linearizable => "consistent",
            Consistency::Stale => "stale",
        };
        Ok(has_value(&self.send("GET", &format!("/v1/kv/{key}?{mode}"), "").await?.body, value))
    }

    async fn open_session(&mut self) -> Result<()> {
        let created = self.send("PUT", "/v1/session/create", r#"{"TTL": "1h"}"#).await?;
        let created: Value = serde_json::from_slice(&created.body)?;
        created["ID"].as_str().context("the session has no ID")?.clone_into(&mut self.session);
        Ok(())
    }

    /// Reads the key, tries to acquire it if it has no holder, and otherwise waits for its next change.
    async fn lock(&mut self, name: &str, recipe: LockRecipe) -> Result<()> {
        let queue = match recipe {
            LockRecipe::Race => String::new(),
            LockRecipe::Queue => format!("&contender={}", self.session),
        };
        let mut index = 0;
        loop {
            let mut response =
                self.connection.send(&request("GET", &format!("/v1/kv/{name}?index={index}{queue}"), "")).await?;
            if response.status != 404 {
                response = response.successful()?;
            }
            index = response.index.context("response has no X-Consul-Index")?;
            let is_free = find(&response.body, b"\"Session\":\"").is_none();
            if is_free && self.write(&format!("/v1/kv/{name}?acquire={}", self.session), "").await? {
                return Ok(());
            }
        }
    }

    async fn unlock(&mut self, name: &str) -> Result<()> {
        let is_released = self.write(&format!("/v1/kv/{name}?release={}", self.session), "").await?;
        ensure!(is_released, "the session did not hold the lock");
        Ok(())
    }

    async fn watch(&mut self, subject: Watched) -> Result<()> {
        self.subject = subject;
        if subject == Watched::PrefixFeed {
            let target = format!("/v1/tribune/history?prefix={PREFIX}");
            return self
                .connection
                .open_stream(&with_header(("Accept", "text/event-stream"), "GET", &target, ""))
                .await;
        }
        self.next_delivery().await.map(drop)
    }

    async fn wait_for(&mut self, value: &str) -> Result<()> {
        while !has_value(&self.next_delivery().await?, value) {}
        Ok(())
    }
}

fn has_value(body: &[u8], value: &str) -> bool {
    find(body, STANDARD.encode(value).as_bytes()).is_some()
}
