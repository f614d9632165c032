//! Applications on one real HTTP client and one real gRPC client of Nacos.

use crate::nacos::clients::use_all_calls;

#[test]
#[ignore = "needs a client; run .ci/run"]
fn an_http_and_a_grpc_client_register_subscribe_and_share_configuration() {
    use_all_calls(&["java1", "java2"]);
}
