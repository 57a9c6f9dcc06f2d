//! Answers the questions of the parents' test helpers, from a single Redis that belongs to the test.

use std::time::Duration;

use rsc_client::Failure;
use rsc_client::consumer::testing::Inspector;
use serde::Deserialize;
use serde_json::json;

use super::frames::Answer;

#[derive(Deserialize)]
pub(super) struct Inspection {
    pub(super) id: u64,
    /// The server's URL.
    redis: String,
    stream: String,
    group: String,
    question: Question,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Question {
    /// Waits for up to this many milliseconds. The answer is `null`, or the text of the timeout.
    WaitUntilConsumed(u64),
    /// All dead letters of the group, oldest first.
    DeadLetters,
}

impl Inspection {
    pub(super) async fn run(self) -> Result<Answer, Failure> {
        let Inspection { redis, stream, group, question, .. } = self;
        let mut inspector = Inspector::connect(&redis, &stream, &group).await?;
        Ok(match question {
            Question::WaitUntilConsumed(timeout) => {
                json!(inspector.wait_until_consumed(Duration::from_millis(timeout)).await?).into()
            }
            Question::DeadLetters => Answer::DeadLetters(inspector.dead_letters().await?),
        })
    }
}
