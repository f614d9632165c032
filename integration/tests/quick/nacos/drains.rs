//! Drained instances stay drained when their application registers again.

use serde_json::json;

use crate::fixtures::nacos::start_node;
use crate::fixtures::nacos_drains::{
    drain, never_served, observer, register, undrain, wait_for_passing, wait_until_departed, wait_until_drained,
};

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_drain_outlasts_the_connection_and_can_end_without_one() {
    let node = start_node(json!({}));
    let application = register(&node, "");
    drain(&node);
    never_served(observer(&node), || {
        drop(application);
        wait_until_departed(&node);
        let _application = register(&node, "");
        wait_until_drained(&node);
    });

    wait_until_departed(&node);
    undrain(&node);
    wait_until_departed(&node);
    let _application = register(&node, "");
    wait_for_passing(&node, &[1, 2, 3, 4]);
}
