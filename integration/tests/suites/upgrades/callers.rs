//! The list of callers says which hosts and datacenters run a version that does not record them.

use anyhow::ensure;
use tribune_integration::agent::{Agent, contains};
use tribune_integration::step::{step, wait};
use tribune_integration::{Federation, FederationSettings, Member, Program};

use crate::federation::callers::{is_incomplete, lists};

fn change_program(federation: &mut Federation, datacenter: usize, node: usize, program: &Program) {
    let cluster = federation.dc_mut(datacenter);
    step("stop the agent", || cluster.kill(node));
    cluster.node_mut(node).change_program(program.clone());
    step("start it", || cluster.restart(node));
}

#[test]
#[ignore = "needs an older build; run .ci/suite upgrades"]
fn callers_are_kept_through_an_upgrade_and_a_rollback() {
    let older = Program::older().unwrap();
    let members = vec![Member::new("fra", 1, 2), Member::new("ams", 1, 0)];
    let settings = FederationSettings { program: older.clone(), ..FederationSettings::linked(members) };
    let mut federation = Federation::start_with(settings).unwrap();
    let [server, early, late, ams] = [(0, 0), (0, 1), (0, 2), (1, 0)].map(|(dc, at)| Agent::new(federation.dc(dc), at));
    let [early_name, late_name] = [1, 2].map(|number| federation.dc(0).name(number));
    wait("register", || server.register("web", "10.0.0.1"));

    change_program(&mut federation, 0, 1, &Program::Tribune);
    wait("an older server counts the lookups of a newer agent", || {
        early.resolves("web.service", &["10.0.0.1"])?;
        contains(&server.get("/v1/tribune/clients?service=web")?.text(), &["DNS"])
    });
    wait("but cannot list callers", || contains(&early.try_run("callers web")?.1, &["runs Tribune 0.1"]));

    change_program(&mut federation, 0, 0, &Program::Tribune);
    let mut expected = vec![format!("{early_name} fra DNS")];
    wait("the newer agent reports again", || lists(&server, "web", &expected).map(drop));
    expected.extend([format!("{late_name} fra DNS"), format!("{late_name} fra HTTP"), " ams  for fra".to_owned()]);
    wait("the older hosts are listed as far as they report", || {
        late.resolves("web.service", &["10.0.0.1"])?;
        late.get("/v1/health/service/web")?;
        ams.resolves("web.service.fra", &["10.0.0.1"])?;
        lists(&server, "web", &expected).map(drop)
    });
    wait("and named", || is_incomplete(&early, "web", &["agents of Tribune 0.1", &late_name, "ams runs Tribune 0.1"]));

    let has_saved = || {
        let file = std::fs::read(federation.dc(0).node(0).data_dir().join("callers.bin"))?;
        ensure!(file.windows(3).filter(|bytes| bytes == b"web").count() >= expected.len(), "rows are missing");
        Ok(())
    };
    wait("the server has saved them", has_saved);
    for program in [&older, &Program::Tribune] {
        change_program(&mut federation, 0, 0, program);
    }
    wait("the rollback has kept them", || lists(&server, "web", &expected).map(drop));
    change_program(&mut federation, 0, 2, &Program::Tribune);
    change_program(&mut federation, 1, 0, &Program::Tribune);
    wait("the list is complete after the upgrade", || contains(&late.run("callers web")?, &[&early_name, &late_name]));
}
