//! Mirrors and sources whose origin restarts empty.

use ringmesh_test_support::{Client, eventually};
use serde_json::{Value, json};

use super::placement::{call, configure, on, start, step_down};

fn info(client: &mut Client, stream: &str) -> Value {
    call(client, &format!("STREAM.INFO.{stream}"), &Value::Null)
}

#[test]
fn a_source_starts_over_with_its_origin_and_a_mirror_acknowledges_nothing_that_it_lacks() {
    let mut cluster = start(3, "");
    let mut client = cluster.client(0);
    let origins = [("L", "limits"), ("W", "workqueue"), ("Q", "workqueue")];
    for (name, retention) in origins {
        let mut config = on("c");
        config["storage"] = json!("memory");
        config["retention"] = json!(retention);
        assert_eq!(configure(&mut client, "CREATE", name, config), None);
    }
    let sources = json!({ "num_replicas": 3, "sources": [{ "name": "L" }, { "name": "W" }] });
    assert_eq!(configure(&mut client, "CREATE", "S", sources), None);
    let mut mirror = on("a");
    mirror["mirror"] = json!({ "name": "Q" });
    assert_eq!(configure(&mut client, "CREATE", "M", mirror), None);
    for (name, _) in origins {
        (1..=3).for_each(|seq| client.store(name, seq, "before"));
    }
    let count =
        |client: &mut Client, stream: &str| info(client, stream)["state"]["messages"].take();
    eventually("the copies", || count(&mut client, "S") == 6 && count(&mut client, "M") == 3);

    cluster.kill(2);
    // The new leader of `S` knows the origins only from its stored progress.
    step_down(&mut client, "S");
    cluster.restart(2);
    for (name, _) in origins {
        eventually("an empty origin", || info(&mut client, name)["state"]["last_seq"] == 0);
        (1..=2).for_each(|seq| client.store(name, seq, "after"));
    }
    eventually("the later copies", || count(&mut client, "S") == 10);
    eventually("the mirror's error", || {
        info(&mut client, "M")["mirror"]["error"]["err_code"] == 10029
    });
    assert_eq!(count(&mut client, "Q"), 2);
}
