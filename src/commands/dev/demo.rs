//! The demo: one customer's order fails, and the other customers continue.
//!
//! The producer and the consumers use the client library, as an application would.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use rsc_client::StartError;
use rsc_client::consumer::{Consumer, Message};
use rsc_client::producer::Producer;
use serde_json::json;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::endpoints::Endpoints;
use super::stop::StopRequests;

pub(super) const STREAM: &str = "order-events";
pub(super) const GROUP: &str = "billing";

const CONSUMERS: [&str; 2] = ["worker-1", "worker-2"];
const CUSTOMERS: u64 = 50;
const FAILING_CUSTOMER: &str = "customer-7";
const ERROR: &str = "payment service: HTTP 503";

const PUBLISH_INTERVAL: Duration = Duration::from_millis(20);
const ROW_INTERVAL: Duration = Duration::from_secs(2);
/// Long enough for the user to find the key and retry it first.
const RETRY_DELAY: Duration = Duration::from_mins(2);
/// How long the failing customer's orders succeed after a retry.
const HEALTHY_TIME: Duration = Duration::from_secs(15);

/// Runs until a stop is requested or standard output closes, as in `rsc dev | head`.
pub(super) async fn run(endpoints: &Endpoints, stop: &mut StopRequests) -> Result<(), StartError> {
    let shop = Arc::new(Mutex::new(Shop::new()));
    let mut consumers = Vec::new();
    for member_id in CONSUMERS {
        consumers.push(start_consumer(endpoints, member_id, Arc::clone(&shop)).await?);
    }
    let producer = Producer::builder()
        .coordinator(endpoints.coordinator_url())
        .redis(endpoints.redis_url())
        .stream(STREAM)
        .start()
        .await?;

    tokio::select! {
        () = publish_orders(&producer, &shop) => {}
        _ = print_progress(&shop) => {}
        _ = stop.next() => {}
    }
    tokio::select! {
        _ = join_all(consumers.into_iter().map(async |consumer| consumer.stop().await)) => {}
        _ = stop.next() => {}
    }
    Ok(())
}

async fn start_consumer(
    endpoints: &Endpoints,
    member_id: &str,
    shop: Arc<Mutex<Shop>>,
) -> Result<Consumer, StartError> {
    Consumer::builder()
        .coordinator(endpoints.coordinator_url())
        .redis(endpoints.redis_url())
        .stream(STREAM)
        .group(GROUP)
        .member_id(member_id)
        .retry_delay(RETRY_DELAY)
        .max_retry_delay(RETRY_DELAY)
        .start(move |message: Message| {
            std::future::ready(shop.lock().charge(message.key_text().unwrap_or_default()))
        })
        .await
}

/// Publishes orders until it is cancelled. The customer is the key.
async fn publish_orders(producer: &Producer, shop: &Mutex<Shop>) {
    let mut ticker = interval(PUBLISH_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for number in 0..u64::MAX {
        ticker.tick().await;
        let customer = format!("customer-{}", number % CUSTOMERS);
        let order = json!({"order": number, "amount": rand::random_range(1..100)});
        match producer.publish(&customer, &order).await {
            Ok(_) => shop.lock().orders_of(&customer).published += 1,
            Err(error) => tracing::warn!(number, %error, "failed to publish an order"),
        }
    }
}

/// Prints rows until that fails.
async fn print_progress(shop: &Mutex<Shop>) -> io::Result<()> {
    // After `make dev`, this program is not on the PATH.
    let program = std::env::args_os().next().unwrap_or_else(|| "rsc".into());
    let program = rsc_protocol::shell_quote(&program.to_string_lossy());
    writeln!(
        io::stdout(),
        "\n{CUSTOMERS} customers place orders. When {FAILING_CUSTOMER} fails, only its own orders wait.\n\
         Find the key in the console and press Retry, or run:\n  \
         {program} pending {STREAM} {GROUP}\n  \
         {program} retry {STREAM} {GROUP} --key {FAILING_CUSTOMER}\n"
    )?;
    loop {
        sleep(ROW_INTERVAL).await;
        let row = shop.lock().describe();
        writeln!(io::stdout(), "{row}")?;
    }
}

/// The application that the consumers share.
struct Shop {
    payments: Payments,
    failing_customer: Orders,
    other_customers: Orders,
}

/// The state of the payments of [`FAILING_CUSTOMER`].
#[derive(Clone, Copy)]
enum Payments {
    SucceedUntil(Instant),
    /// The last one failed. The next one succeeds, so that a retry has an effect to see.
    Failed,
}

#[derive(Default)]
struct Orders {
    published: u64,
    handled: u64,
}

impl Orders {
    fn describe(&self) -> String {
        format!("{:>4} of {:>4} handled", self.handled, self.published)
    }
}

impl Shop {
    fn new() -> Self {
        Shop {
            payments: Payments::SucceedUntil(Instant::now() + 2 * ROW_INTERVAL),
            failing_customer: Orders::default(),
            other_customers: Orders::default(),
        }
    }

    fn orders_of(&mut self, customer: &str) -> &mut Orders {
        if customer == FAILING_CUSTOMER { &mut self.failing_customer } else { &mut self.other_customers }
    }

    fn charge(&mut self, customer: &str) -> Result<(), &'static str> {
        if customer == FAILING_CUSTOMER {
            let now = Instant::now();
            match self.payments {
                Payments::SucceedUntil(end) if now < end => {}
                Payments::SucceedUntil(_) => {
                    self.payments = Payments::Failed;
                    return Err(ERROR);
                }
                Payments::Failed => self.payments = Payments::SucceedUntil(now + HEALTHY_TIME),
            }
        }
        self.orders_of(customer).handled += 1;
        Ok(())
    }

    fn describe(&self) -> String {
        let state = match self.payments {
            Payments::SucceedUntil(_) => "OK",
            Payments::Failed => "FAILING",
        };
        let others = self.other_customers.describe();
        format!("others: {others}    {FAILING_CUSTOMER}: {}, {state}", self.failing_customer.describe())
    }
}
