//! Random programs of `scripts/differential`.

use std::process::Command;

use ringmesh_test_support::{Kind, root};

#[test]
#[ignore = "slow"]
fn generated_programs_behave_as_on_nats_server() {
    compare(&["--seeds", "0..3"]);
}

/// The seeds have a revocation while a gateway is down (27), a callout that decides on unmapped
/// certificates (51), an NKey user that a reload removes beside a `no_auth_user` (106), and a cache
/// that restarts with old files (384). No JWT expires in them, because that takes real time.
#[test]
#[ignore = "slow"]
fn generated_logins_behave_as_on_nats_server() {
    compare(&["--logins", "--seeds", "27,51,106,384"]);
}

fn compare(arguments: &[&str]) {
    let mut command = Command::new(root().join("scripts/differential"));
    command.args(arguments).args(["--shrink", "0", "--ours"]).arg(Kind::DEFAULT.binary());
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
}
