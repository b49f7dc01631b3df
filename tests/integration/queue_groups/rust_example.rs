//! The Rust example of `docs/guides/queue-groups.md`.

use std::time::Duration;

use futures_util::StreamExt;

async fn example(url: &str) -> Result<usize, async_nats::Error> {
    let client = async_nats::connect(url).await?;
    // One member never responds.
    let _frozen = client.queue_subscribe("resize", "workers".into()).await?;
    for _ in 0..3 {
        let mut requests = client.queue_subscribe("resize", "workers".into()).await?;
        let client = client.clone();
        tokio::spawn(async move {
            while let Some(reply) = requests.next().await.and_then(|request| request.reply) {
                client.publish(reply, "done".into()).await.ok();
            }
        });
    }
    let mut timeouts = 0;
    for _ in 0..60 {
        let request = async_nats::Request::new().timeout(Some(Duration::from_millis(500)));
        timeouts += usize::from(client.send_request("resize", request).await.is_err());
    }
    Ok(timeouts)
}

#[tokio::test]
async fn rust_example_avoids_the_frozen_member() {
    assert!(include_str!("rust_example.rs").contains(&super::example("rust")));
    let broker = ringmesh_test_support::Broker::new("");
    let timeouts = example(&broker.url()).await.unwrap();
    assert!(timeouts <= super::TIMEOUTS_MAX, "{timeouts}");
}
