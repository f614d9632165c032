//! Settings that limit request rates.

use crate::config::Config;

/// A server's burst, in seconds of its rate, as in Consul.
const SERVER_BURST_SECONDS: f64 = 10.0;

/// The rate limits that apply to this node's role. `None` means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct RateSettings {
    /// Reads at a server.
    pub reads: Option<RequestRate>,
    /// Writes at a server.
    pub writes: Option<RequestRate>,
    /// Requests that a client agent forwards.
    pub forwarded: Option<RequestRate>,
    /// Whether excess requests are only counted and logged.
    pub is_permissive: bool,
}

/// The parameters of a token bucket.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RequestRate {
    /// Sustained requests per second; greater than zero.
    pub per_second: f64,
    /// Requests that may arrive at once.
    pub burst: u64,
}

pub(super) fn resolve_rates(config: &mut Config, is_server: bool) -> RateSettings {
    const MODE: &str = "limits.request_limits.mode";
    let description = "how a server applies its rate limits: `disabled`, `permissive` (only logs) or `enforcing`";
    let mode = config.get(MODE, "disabled".to_owned(), description);
    if !["disabled", "permissive", "enforcing"].contains(&mode.as_str()) {
        config.refuse(MODE, &format!("must be disabled, permissive or enforcing, not {mode:?}"));
    }
    let description = "API reads per second that a server accepts; 0 or less means no limit";
    let reads = read_rate(config, "limits.request_limits.read_rate", description);
    let description = "API writes per second that a server accepts; 0 or less means no limit";
    let writes = read_rate(config, "limits.request_limits.write_rate", description);

    let description = "API requests per second that a client agent forwards; 0 or less means no limit";
    let forwarded = read_rate(config, "limits.rpc_rate", description);
    let burst = config.get("limits.rpc_max_burst", 1000_u64, "requests that may arrive at once under `rpc_rate`");
    if forwarded.is_some() && burst == 0 {
        config.refuse("limits.rpc_max_burst", "must be at least 1");
    }

    if !is_server {
        RateSettings { forwarded: forwarded.map(|rate| RequestRate { burst, ..rate }), ..RateSettings::default() }
    } else if mode == "disabled" {
        RateSettings::default()
    } else {
        RateSettings { reads, writes, forwarded: None, is_permissive: mode == "permissive" }
    }
}

fn read_rate(config: &mut Config, key: &str, description: &'static str) -> Option<RequestRate> {
    let per_second = config.get(key, -1.0_f64, description);
    let burst = (per_second * SERVER_BURST_SECONDS).ceil() as u64;
    (per_second > 0.0).then_some(RequestRate { per_second, burst })
}
