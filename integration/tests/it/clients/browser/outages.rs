//! Pages stay current in an incident, and count from the outage.
