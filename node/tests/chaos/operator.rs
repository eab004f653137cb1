//! The operator: gives orders at random while the load and the faults go on.

use crate::history::say;
use crate::load::{Load, VISIBILITY_MIN_MS, pause};
use crate::setup::{self, Client, SCRATCH};
use narad_core::ids::PartitionIndex;
use narad_core::meta::Setting;
use narad_wire::build_view;
use narad_wire::client::{Record, Settings, TopicView};
use narad_wire::error::WireError;
use rand::prelude::*;

impl Load {
    pub(crate) async fn operate(&self, client: &Client, rng: &mut StdRng) -> Result<(), WireError> {
        let members = client.members().await?.members;
        let Some(member) = members.choose(rng).map(|member| &member.id) else {
            return Ok(());
        };

        let topic = self.topics.choose(rng).unwrap();
        let partition = PartitionIndex(topic.partitions.choose(rng).unwrap().index);
        let whole = members.len() == self.hosts && members.iter().all(|member| !member.draining);
        let soon_ms = rng.random_range(0..150);

        let order = match rng.random_range(0..40) {
            which @ 0..3 if whole => {
                self.recorder.get().dismissed.insert(member.clone());
                client.decommission(member, false, false).await?;
                if which == 0 {
                    "drain"
                } else {
                    pause(soon_ms).await;
                    client
                        .decommission(member, true, false)
                        .await
                        .map(|_| "drain, cancelled")?
                }
            }
            0..10 => client
                .move_to(&topic.name, partition, member)
                .await
                .map(|_| "move")?,
            10..18 => {
                client.move_to(&topic.name, partition, member).await?;
                pause(soon_ms).await;
                client
                    .cancel_move(&topic.name, partition)
                    .await
                    .map(|()| "move, cancelled")?
            }
            18..28 => alter(client, topic, rng).await.map(|_| "alter")?,
            28..34 => {
                client
                    .create_topic(SCRATCH, 2, None, &setup::topic_settings())
                    .await?;
                client
                    .produce_once(
                        SCRATCH,
                        &[Record::new(vec![7; 200_000])],
                        Some(PartitionIndex(0)),
                    )
                    .await
                    .map(|_| "create")?
            }
            _ => {
                client.move_to(SCRATCH, PartitionIndex(0), member).await?;
                pause(soon_ms).await;
                client.delete_topic(SCRATCH).await.map(|()| "delete")?
            }
        };

        say(format_args!("  order: {order}"));
        self.recorder.get().count(format!("orders: {order}"), 1);
        Ok(())
    }
}

async fn alter(
    client: &Client,
    topic: &TopicView,
    rng: &mut StdRng,
) -> Result<TopicView, WireError> {
    let settings = build_view!(Settings {
        visibility_ms: rng.random_range(VISIBILITY_MIN_MS.into()..3_000),
        max_leases: rng.random_range(50..1_000),
    });
    client
        .alter_topic(
            &topic.name,
            &settings,
            &[Setting::VisibilityMs, Setting::MaxLeases],
        )
        .await
}
