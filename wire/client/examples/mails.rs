//! The README's first program: `cargo run -p narad-client --example mails`.

use narad_client::{Client, Delivery, TopicOptions, shutdown_signal};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

#[derive(Serialize, Deserialize)]
struct Mail {
    to: String,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::from_env()?.with_dedup_ids();
    let mails = client.queue::<Mail>("mails");
    mails.create(TopicOptions::new().delete_acked()).await?;

    let to = "ann@example.org".into();
    let delay = Duration::from_millis(100);
    mails.add(&Mail { to }).delay(delay).await?;

    // A handler can capture state, such as a database pool. Each job gets a clone.
    let sender = Arc::new(String::from("tea@example.org"));
    let send = async move |mail: Delivery<Mail>| -> anyhow::Result<()> {
        println!("mail to {} from {sender}", mail.data().to);
        Ok(())
    };

    let worker = mails.worker().concurrency(8);
    worker.run(send, shutdown_signal()?).await?; // until Ctrl-C
    client.close().await;
    Ok(())
}
