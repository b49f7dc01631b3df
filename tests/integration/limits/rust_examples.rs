//! The Rust examples of `docs/guides/disconnects-and-rate-limits.md`.

use std::time::Duration;

use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::{self, stream};
use futures_util::TryStreamExt;

/// Returns how often the job has been delivered.
async fn survive_a_crash(url: &str) -> Result<i64, async_nats::Error> {
    let js = jetstream::new(async_nats::connect(url).await?);
    let subjects = vec!["jobs".into()];
    let config = stream::Config { name: "JOBS".into(), subjects, ..Default::default() };
    let config_of_workers = pull::Config {
        durable_name: Some("workers".into()),
        ack_wait: Duration::from_secs(600),
        metadata: [("ringmesh.redeliver_on_disconnect".into(), "1s".into())].into(),
        ..Default::default()
    };
    let workers = js.create_stream(config).await?.create_consumer(config_of_workers).await?;
    js.publish("jobs", "resize".into()).await?.await?;

    let crashing = async_nats::connect(url).await?;
    let jobs: PullConsumer =
        jetstream::new(crashing.clone()).get_consumer_from_stream("workers", "JOBS").await?;
    jobs.batch().max_messages(1).messages().await?.try_next().await?;
    crashing.drain().await?;

    let job = workers.messages().await?.try_next().await?.ok_or("no job")?;
    job.double_ack().await?;
    Ok(job.info()?.delivered)
}

/// Returns how many readings have arrived.
async fn send_readings(url: &str) -> Result<usize, async_nats::Error> {
    use futures_util::StreamExt;

    let login =
        async_nats::ConnectOptions::with_user_and_password("sensor".into(), "secret".into());
    let client = login.connect(url).await?;
    let readings = client.subscribe("readings").await?;
    for number in 0..750 {
        client.publish("readings", number.to_string().into()).await?;
    }
    Ok(readings.take(750).count().await)
}

#[tokio::test]
async fn rust_example_gets_the_job_of_a_crashed_worker() {
    assert!(include_str!("rust_examples.rs").contains(&super::example("rust", 0)));
    let broker = ringmesh_test_support::Broker::new(super::JETSTREAM);
    let deliveries =
        tokio::time::timeout(ringmesh_test_support::TIMEOUT, survive_a_crash(&broker.url())).await;
    assert_eq!(deliveries.unwrap().unwrap(), 2);
}

#[tokio::test]
async fn rust_example_loses_no_reading() {
    assert!(include_str!("rust_examples.rs").contains(&super::example("rust", 1)));
    let broker = super::limited_broker();
    let readings =
        tokio::time::timeout(ringmesh_test_support::TIMEOUT, send_readings(&broker.url())).await;
    assert_eq!(readings.unwrap().unwrap(), 750);
}
