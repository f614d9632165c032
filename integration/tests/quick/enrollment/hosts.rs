//! A datacenter that `init` has set up refuses the ACL bootstrap.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use tribune_integration::machine::{Machine, succeeded};
use tribune_integration::step::step;
use tribune_integration::{Request, SetOnDrop, eventually};

use crate::LIMIT;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn bootstrap_is_refused_from_the_first_response_of_an_initialized_server() {
    let mut server = Machine::new("server-1");
    step("init", || succeeded(server.host_command("init").output()?));
    let http = server.http();
    let is_set_up = AtomicBool::new(false);

    std::thread::scope(|scope| {
        let attacker = scope.spawn(|| {
            eventually("the setup is over", 2 * LIMIT, || {
                let is_last = is_set_up.load(Ordering::Acquire);
                let Ok(response) = Request::new("PUT", "/v1/acl/bootstrap").send(http) else { return Ok(false) };
                ensure!(response.status == 403, "{} {}", response.status, response.text());
                Ok(is_last)
            })
        });
        let stop = SetOnDrop(&is_set_up);
        server.start();
        server.wait_for_management();
        drop(stop);
        attacker.join().unwrap().unwrap();
    });
}
