//! The SQS actions for queues, their attributes and their tags.

use super::{Done, SqsCall};
use crate::api::attributes::QueueListing;
use base64::prelude::{BASE64_STANDARD, Engine};
use narad_base::clock::wall_ms;
use narad_core::access::Operation;
use narad_core::ids::TopicName;
use narad_sqs::answer::Answer;
use narad_sqs::attributes::{COUNTS, Draft, unknown};
use narad_sqs::error::{Error, Kind};
use narad_sqs::limits::LISTED_MAX;
use narad_sqs::names;
use narad_sqs::params::Names;
use narad_wire::view::HIDDEN_TOPIC;

const ATTRIBUTES: Names = ["Attributes", "Attribute"];
const TAGS: Names = ["Tags", "Tag"];

fn not_empty<T>(list: Vec<T>, name: &str) -> Result<Vec<T>, Error> {
    if list.is_empty() {
        Err(Error::missing(name))
    } else {
        Ok(list)
    }
}

impl SqsCall<'_> {
    pub(super) async fn create_queue(&self, answer: &mut Answer) -> Done {
        let name = self.params().required("QueueName")?;
        let attributes = self.params().text_map(ATTRIBUTES, "Name")?;
        let mut draft = Draft::new(name, &attributes, wall_ms())?;
        // Only this action spells `tags` in lower case in JSON, and some clients send `Tags`
        // anyway.
        for names in [["tags", "Tag"], ["Tags"; 2]] {
            draft.tag(&self.params().text_map(names, "Key")?)?;
        }
        if let Some(existing) = self.api.create_sqs_queue_if_absent(draft).await? {
            Draft::of(&existing).check_same(&attributes, &self.site)?;
        }
        answer.text("QueueUrl", &self.site.url(name));
        Ok(())
    }

    pub(super) async fn get_queue_url(&self, answer: &mut Answer) -> Done {
        // The AWS account id is ignored: a cluster serves every account.
        self.params().text("QueueOwnerAWSAccountId")?;
        let name = names::in_url(self.params().required("QueueName")?)?;
        self.api.get_up_to_date_topic(name).await?;
        answer.text("QueueUrl", &self.site.url(name));
        Ok(())
    }

    pub(super) async fn list_queues(&self, answer: &mut Answer) -> Done {
        let prefix = self.params().text("QueueNamePrefix")?.unwrap_or_default();
        self.page(answer, "QueueUrls", QueueListing::Prefix(prefix))
            .await
            .map(drop)
    }

    pub(super) async fn list_dead_letter_sources(&self, answer: &mut Answer) -> Done {
        let target = self.topic(Operation::Locate).await?;
        let sources = QueueListing::DeadLetterSources(&target.name);
        if self.page(answer, "queueUrls", sources).await? == 0 {
            answer.empty_list("queueUrls");
        }
        Ok(())
    }

    /// Writes one page of queue URLs, and returns their number. The last queue serves as the
    /// pagination token.
    async fn page(
        &self,
        answer: &mut Answer,
        field: &'static str,
        listing: QueueListing<'_>,
    ) -> Done<usize> {
        let max_results = self.params().number("MaxResults", 1..=LISTED_MAX)?;
        let parse_token = |token: &str| {
            let url = BASE64_STANDARD
                .decode(token)
                .ok()
                .and_then(|url| String::from_utf8(url).ok());
            let name = url.and_then(|url| names::in_url(&url).ok().map(String::from));
            name.ok_or_else(|| {
                Error::invalid(
                    "NextToken",
                    token,
                    "send it as the page before has given it",
                )
            })
        };

        let token = self
            .params()
            .text("NextToken")?
            .filter(|token| !token.is_empty());
        let after = token.map(parse_token).transpose()?.unwrap_or_default();
        let page_size = max_results.unwrap_or(LISTED_MAX) as usize;

        // One more name tells whether another page follows.
        let queue_names = self
            .api
            .list_sqs_queue_names(&after, page_size + 1, listing)
            .await?;

        answer.texts(
            [field, "QueueUrl"],
            queue_names
                .iter()
                .take(page_size)
                .map(|name| self.site.url(name)),
        );
        // Only a caller that has asked for a page size gets a token.
        if max_results.is_some() && queue_names.len() > page_size {
            answer.text(
                "NextToken",
                &BASE64_STANDARD.encode(self.site.url(&queue_names[page_size - 1])),
            );
        }
        Ok(queue_names.len())
    }

    pub(super) async fn delete_queue(&self) -> Done {
        Ok(self.api.delete_topic(self.request.queue()?).await?)
    }

    pub(super) async fn purge_queue(&self) -> Done {
        let purged = self.api.purge_sqs_queue(self.request.queue()?).await?;
        let Some(missing) = purged.unreached.first() else {
            return Ok(());
        };
        let message = format!(
            "The queue is purged only in part, because of node {}: {}.",
            missing.node, missing.reason
        );
        Err(Kind::ServiceUnavailable.says(message).into())
    }

    pub(super) async fn get_queue_attributes(&self, answer: &mut Answer) -> Done {
        let requested_names = self.params().texts(["AttributeNames", "AttributeName"])?;
        let is_requested = |name: &str| {
            requested_names
                .iter()
                .any(|requested| *requested == name || *requested == "All")
        };

        // Workers and autoscalers poll the message counts often, and reading those needs no call to
        // the Raft leader.
        let topic = match requested_names.iter().all(|name| COUNTS.contains(name)) {
            true => self.topic(Operation::Locate).await?,
            false => self.api.get_up_to_date_topic(self.request.queue()?).await?,
        };

        let mut draft = Draft::of(&topic);
        if let Some(name) = draft
            .settings
            .dead_letter
            .as_mut()
            .filter(|name| !self.api.may_see_topic(name.as_str()))
        {
            *name = TopicName(HIDDEN_TOPIC.into());
        }
        let mut attributes = draft.attributes(&self.site);

        let is_known = |name: &str| {
            name == "All"
                || COUNTS.contains(&name)
                || attributes.iter().any(|attribute| attribute.0 == name)
        };
        if let Some(name) = requested_names.iter().find(|name| !is_known(name)) {
            return Err(unknown(name).into());
        }

        if COUNTS.into_iter().any(is_requested) {
            self.api.await_dispatch_to_owners(&topic).await;
            let counts = self.api.count_queue_records(&topic).await?;
            attributes.extend(
                COUNTS.into_iter().zip(
                    [counts.visible, counts.hidden, counts.delayed]
                        .map(|count| Some(count.to_string())),
                ),
            );
        }

        let response = attributes
            .into_iter()
            .filter_map(|(name, text)| Some((name, text.filter(|_| is_requested(name))?)));
        answer.text_map(ATTRIBUTES, "Name", response);
        Ok(())
    }

    pub(super) async fn list_queue_tags(&self, answer: &mut Answer) -> Done {
        let topic = self.api.get_up_to_date_topic(self.request.queue()?).await?;
        let tags = topic.queue.iter().flat_map(|queue| &queue.tags);
        answer.text_map(TAGS, "Key", tags.map(|(key, value)| (key.as_str(), value)));
        Ok(())
    }

    async fn alter(&self, edit: impl Fn(&mut Draft) -> Result<(), Error>) -> Done {
        self.api
            .alter_sqs_queue(self.request.queue()?, |draft| Ok(edit(draft)?))
            .await
    }

    pub(super) async fn set_queue_attributes(&self) -> Done {
        let attributes = not_empty(self.params().text_map(ATTRIBUTES, "Name")?, "Attributes")?;
        self.alter(|draft| draft.set(&attributes, wall_ms())).await
    }

    pub(super) async fn tag_queue(&self) -> Done {
        let tags = not_empty(self.params().text_map(TAGS, "Key")?, "Tags")?;
        self.alter(|draft| draft.tag(&tags)).await
    }

    pub(super) async fn untag_queue(&self) -> Done {
        let keys = not_empty(self.params().texts(["TagKeys", "TagKey"])?, "TagKeys")?;
        self.alter(|draft| {
            draft
                .queue
                .tags
                .retain(|key, _| !keys.contains(&key.as_str()));
            Ok(())
        })
        .await
    }

    pub(super) async fn add_permission(&self) -> Done {
        let label = self.params().required("Label")?;
        let accounts = self.params().texts(["AWSAccountIds", "AWSAccountId"])?;
        let actions = self.params().texts(["Actions", "ActionName"])?;
        self.alter(|draft| draft.add_permission(label, &accounts, &actions, &self.site))
            .await
    }

    pub(super) async fn remove_permission(&self) -> Done {
        let label = self.params().required("Label")?;
        self.alter(|draft| draft.remove_permission(label)).await
    }
}
