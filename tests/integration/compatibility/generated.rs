//! Random programs of `scripts/differential`.

use std::process::Command;

use ringmesh_test_support::{Kind, root};

#[test]
#[ignore = "slow"]
fn generated_programs_behave_as_on_nats_server() {
    let mut command = Command::new(root().join("scripts/differential"));
    command.args(["--seeds", "0..3", "--shrink", "0", "--ours"]).arg(Kind::DEFAULT.binary());
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
}
