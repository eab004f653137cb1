//! Renders the metrics of topics for one scraper, which may not be allowed to know their names.
//!
//! These metrics are kept twice: by name, and combined as `(other)`. Combining them for each scrape
//! would make a counter fall when a topic is deleted, which Prometheus takes for new events.

use narad_core::meta::MetaState;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The label shared by topics without their own series. No topic can have this name.
pub(super) const OTHER_TOPICS_LABEL: &str = "(other)";
/// How a label begins whose value is a topic's name. No name contains a quote.
const TOPIC_LABELS: [&str; 3] = ["topic=\"", "parent=\"", "child=\""];

/// What a scraper may know of topics.
#[derive(Clone, Copy)]
pub enum Audience<'a> {
    /// It gets the series of every topic.
    AllTopics,
    /// It gets the series of the topics whose names pass this test.
    SomeTopics(&'a dyn Fn(&str) -> bool),
    /// It gets all topics combined, so that its alerts still fire.
    NoTopics,
}

impl Audience<'_> {
    /// How many of the `max_topics` topics with series of their own are not named to the scraper.
    pub(crate) fn count_withheld(self, state: &MetaState, max_topics: usize) -> usize {
        let with_series = state.topics.values().take(max_topics);
        with_series
            .filter(|topic| !self.may_see(topic.name.as_str()))
            .count()
    }

    fn may_see(self, topic: &str) -> bool {
        match self {
            Self::AllTopics => true,
            Self::SomeTopics(may_see) => may_see(topic),
            Self::NoTopics => false,
        }
    }

    fn may_read(self, line: &str) -> bool {
        let mut topics = TOPIC_LABELS.iter().filter_map(|label| {
            let (_, rest) = line.split_once(label)?;
            rest.split('"').next()
        });
        topics.all(|topic| topic == OTHER_TOPICS_LABEL || self.may_see(topic))
    }
}

/// The two forms of the metrics that have topics as labels.
pub(super) struct TopicRegistries {
    pub(super) named: Registry,
    pub(super) combined: Registry,
}

impl Default for TopicRegistries {
    fn default() -> Self {
        Self {
            named: new_registry(),
            combined: new_registry(),
        }
    }
}

impl TopicRegistries {
    pub(super) fn render(&self, audience: Audience<'_>, withheld_count: usize) -> String {
        let mut text = match audience {
            Audience::AllTopics => render_registry(&self.named),
            Audience::NoTopics => render_registry(&self.combined),
            Audience::SomeTopics(_) => {
                let all = render_registry(&self.named);
                let lines = all.split_inclusive('\n');
                lines.filter(|line| audience.may_read(line)).collect()
            }
        };

        let withheld: Gauge = Gauge::default();
        withheld.set(withheld_count as i64);
        let mut of_this_scrape = new_registry();
        of_this_scrape.register(
            "withheld_topics",
            "Topics whose own series this scrape lacks, because its login may not see them",
            withheld,
        );

        text += &render_registry(&of_this_scrape);
        text
    }
}

pub(super) fn new_registry() -> Registry {
    Registry::with_prefix("narad")
}

/// A registry as text, without the mark that ends a response.
pub(super) fn render_registry(registry: &Registry) -> String {
    let mut text = String::new();
    encode_registry(&mut text, registry).expect("writing to a string succeeds");
    text
}
