//! Uses of the change history. The suite `gate` follows it across servers.

mod key_restore;
