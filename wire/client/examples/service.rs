//! The README's web service: `cargo run -p narad-client --example service`.

use axum::{Json, Router, extract::State, http::StatusCode, routing::post};
use narad_client::{Client, Queue, TopicOptions, shutdown_signal};
use serde::{Deserialize, Serialize};
use std::time::Duration;

#[derive(Serialize, Deserialize)]
struct Mail {
    to: String,
}

async fn add(State(mails): State<Queue<Mail>>, Json(mail): Json<Mail>) -> StatusCode {
    match mails.add(&mail).await {
        Ok(_) => StatusCode::ACCEPTED,
        Err(error) if error.outcome_unknown() => StatusCode::GATEWAY_TIMEOUT, // it may still run
        Err(_) => StatusCode::SERVICE_UNAVAILABLE,
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::from_env()?.with_dedup_ids();
    let options = TopicOptions::new().delete_acked();
    client.queue::<Mail>("mails").create(options).await?;

    let hurried = client.clone().with_give_up(Duration::from_secs(2));
    let routes = Router::new().route("/mails", post(add));
    let service = routes.with_state(hurried.queue("mails"));

    let address = std::env::var("LISTEN").unwrap_or("127.0.0.1:3000".into());
    let listener = tokio::net::TcpListener::bind(address).await?;
    println!("listening on {}", listener.local_addr()?);
    axum::serve(listener, service)
        .with_graceful_shutdown(shutdown_signal()?)
        .await?;

    client.close().await;
    Ok(())
}
