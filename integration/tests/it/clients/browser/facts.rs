//! Discovery, failover and the notices about an outage are true.
