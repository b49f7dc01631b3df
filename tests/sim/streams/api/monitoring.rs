//! What monitoring reports in a cluster.

use serde_json::json;

use super::{APP, Cluster, SECOND, named, on, replicas};

#[test]
fn every_server_reports_the_usage_that_an_account_is_charged() {
    let mut cluster = Cluster::start(3, "");
    for (login, account) in [(APP, "APP"), (("limited", 0), "LIMITED")] {
        for (stream, config) in [("ALL", replicas(3)), ("ONE", on("c"))] {
            cluster.ok_as(login, &format!("STREAM.CREATE.{stream}"), &named(stream, config));
            cluster.store_as(login, stream, 1, "x");
        }
        cluster.run_for(2 * SECOND);
        let charged = cluster.ok_as(login, "INFO", &json!({}))["storage"].as_u64().unwrap();
        let shown = [0, 1, 2].map(|server| cluster.report(server).details[account].storage);
        assert!(charged > 0 && shown == [charged; 3], "{account}: {shown:?} of {charged}");
    }
}
