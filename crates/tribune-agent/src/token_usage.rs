//! Records when tokens were last used, and which hosts hold them.
//!
//! ```text
//!   authorizer ─ uses ──────────▶ record ─▶ file
//!   any agent ─ its tokens ─────▶   ▲ ▼ every server reads the changes of every other one
//! ```
//!
//! Only servers see uses, because a client agent has a server confirm each token that it serves from its caches. The
//! Raft log is not involved. Before it answers, a server reads the others once more, and names those that are silent.

pub(crate) mod host_report;
mod listing;
mod record;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use tribune_api::acl::{SiteUsage, UsageQuery};
use tribune_core::acl::HostTokens;
use tribune_core::{Authority, Authorizer, NodeName, Timestamp};
use tribune_gossip::MemberStatus;
use tribune_raft::ServerInfo;
use tribune_rpc::NodeCall;
use tribune_rpc_server::TokenUsageKeeper;

pub(crate) use self::listing::ask_other_datacenters;
use self::record::{UsageCursor, UsagePage, UsageRecord, UsageRow, UsageSubject};
use crate::callers::exchange::{keeps_no_record, other_servers};
use crate::callers::file::{read_file, write_file};
use crate::data_dir::TOKEN_USAGE_FILE;
use crate::local_server::LocalServer;
use crate::membership;
use crate::takeover_status::TakeoverStatus;

/// Interval at which uses are moved into the record.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the other servers are read.
const COPY_INTERVAL: Duration = Duration::from_secs(5);
/// Time that reading another server may take.
const COPY_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a save grows by a second with so many rows, which bounds the bytes written.
const ROWS_PER_PAUSE_SECOND: usize = 1000;
/// Pause after a failed save.
const SAVE_RETRY_PAUSE: Duration = Duration::from_mins(1);

/// A server's record of the use of tokens.
pub(crate) struct TokenUsage {
    server: LocalServer,
    authorizer: Arc<dyn Authorizer>,
    record: Mutex<UsageRecord>,
    /// How far the record of each other server has been read, by its ID.
    cursors: Mutex<HashMap<String, UsageCursor>>,
    /// `None` without a data directory.
    file: Option<PathBuf>,
    /// The position of the record that the file has. It is locked during a save, so that two cannot overlap.
    saved: Mutex<UsageCursor>,
}

impl TokenUsage {
    /// Continues the record in `data_dir`. Unless this start `follows_recorded_run`, uses may be missing from it.
    pub(crate) fn open(
        server: LocalServer,
        authorizer: Arc<dyn Authorizer>,
        data_dir: Option<&Path>,
        follows_recorded_run: bool,
    ) -> Self {
        let file = data_dir.map(|dir| dir.join(TOKEN_USAGE_FILE));
        let mut record = UsageRecord::new(rand::random(), now());
        match file.as_deref().map(read_file::<UsagePage>).transpose() {
            Ok(Some(Some(saved))) => {
                record.merge_page(saved);
                if !follows_recorded_run {
                    record.note_gap(now());
                }
            }
            Ok(_) => debug!("starting a new record of the use of tokens because this server has none"),
            Err(error) => {
                warn!(why = format!("{error:#}"), "starting a new record of the use of tokens because of its file");
            }
        }
        Self {
            server,
            authorizer,
            record: Mutex::new(record),
            cursors: Mutex::default(),
            file,
            saved: Mutex::default(),
        }
    }

    /// Keeps the record and its file current until `stop`, and then saves it.
    pub(crate) async fn run(self: Arc<Self>, takeover: TakeoverStatus, stop: CancellationToken) {
        let sweeping = async {
            loop {
                self.sweep();
                self.note_uncounted(&takeover);
                sleep(SWEEP_INTERVAL).await;
            }
        };
        let copying = async {
            loop {
                self.read_other_servers().await;
                sleep(COPY_INTERVAL).await;
            }
        };
        let saving = async {
            loop {
                let pause = self.save().await;
                sleep(pause).await;
            }
        };
        stop.run_until_cancelled(async { tokio::join!(sweeping, copying, saving) }).await;
        self.sweep();
        self.save().await;
    }

    /// Returns the changes that another server lacks.
    pub(crate) fn page_after(&self, cursor: UsageCursor) -> UsagePage {
        self.sweep();
        self.record.lock().page_after(cursor)
    }

    /// Moves the latest uses into the record, and removes what is obsolete.
    fn sweep(&self) {
        let state = self.server.replica.state();
        // Without a leader, the state may lack tokens and nodes that exist.
        let is_current = self.server.replica.leader_status().known_leader;
        let mut record = self.record.lock();
        for (accessor, hour) in self.authorizer.take_uses() {
            record.merge(UsageRow { subject: UsageSubject::Token(accessor), time: hour, held: None });
        }
        if is_current {
            record.prune(now(), |subject| match subject {
                UsageSubject::Token(accessor) => state.acl().token(accessor).is_some(),
                UsageSubject::Host(node) => state.view(&Authority::Unrestricted).node(node.as_str()).is_some(),
            });
        }
    }

    /// Notes that uses go unseen while Consul is in charge, or a server of version 0.1 runs. The latter goes when
    /// support for that version ends.
    fn note_uncounted(&self, takeover: &TakeoverStatus) {
        let members = self.server.pool.members();
        let mut servers = members.iter().filter(|it| it.status == MemberStatus::Alive && membership::is_server(it));
        if takeover.is_idle() || servers.any(keeps_no_record) {
            self.record.lock().note_gap(now());
        }
    }

    /// Merges the changes of all other servers. Returns the names of those that have not sent them.
    async fn read_other_servers(&self) -> Vec<String> {
        let others = other_servers(&self.server);
        self.cursors.lock().retain(|id, _| others.iter().any(|other| other.id == *id));
        let reads: Vec<_> = others.iter().map(|other| timeout(COPY_TIMEOUT, self.read_server(other))).collect();
        let mut silent = Vec::new();
        for (other, outcome) in others.iter().zip(join_all(reads).await) {
            if !matches!(outcome, Ok(Ok(()))) {
                debug!(server = %other.name, ?outcome, "failed to read the use of tokens from a server");
                silent.push(other.name.to_string());
            }
        }
        silent
    }

    async fn read_server(&self, other: &ServerInfo) -> anyhow::Result<()> {
        let endpoint = self.server.current_endpoint(other);
        loop {
            let cursor = self.cursors.lock().get(&other.id).copied().unwrap_or_default();
            let deadline = Instant::now() + COPY_TIMEOUT;
            let page: UsagePage =
                self.server.rpc_client.call(&endpoint, NodeCall::TokenUses.path(), &cursor, deadline).await?;
            let has_more = page.has_more;
            let end = page.end;
            self.record.lock().merge_page(page);
            self.cursors.lock().insert(other.id.clone(), end);
            if !has_more {
                return Ok(());
            }
        }
    }

    /// Writes the file if the record has changed. Returns the pause before the next save.
    async fn save(self: &Arc<Self>) -> Duration {
        let usage = Arc::clone(self);
        match tokio::task::spawn_blocking(move || usage.write_changed()).await {
            Ok(Ok(rows)) => Duration::from_secs(1 + (rows / ROWS_PER_PAUSE_SECOND) as u64),
            failure => {
                warn!(?failure, "failed to save the record of the use of tokens");
                SAVE_RETRY_PAUSE
            }
        }
    }

    /// Returns the number of rows that it has written. Blocks.
    fn write_changed(&self) -> Result<usize, String> {
        let Some(file) = &self.file else { return Ok(0) };
        let mut saved = self.saved.lock();
        if *saved == self.record.lock().position() {
            return Ok(0);
        }
        let all = self.record.lock().whole();
        write_file(file, &all).map_err(|error| format!("{}: {error:#}", file.display()))?;
        *saved = all.end;
        Ok(all.rows.len())
    }
}

impl TokenUsageKeeper for TokenUsage {
    fn receive_host_tokens(&self, node: &NodeName, tokens: HostTokens) -> bool {
        let is_known = self.server.replica.state().view(&Authority::Unrestricted).node(node.as_str()).is_some();
        if is_known {
            self.record.lock().put_host(node.folded(), tokens, now());
        }
        is_known
    }

    fn global_usage(&self, query: UsageQuery) -> BoxFuture<'_, SiteUsage> {
        Box::pin(async move { self.list(&query, |token| !token.is_local).await })
    }
}

fn now() -> Timestamp {
    tribune_clock::now().into()
}
