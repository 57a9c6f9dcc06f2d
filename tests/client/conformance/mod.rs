//! The behaviour that every client library has in common (`docs/internals/delivery-tests.md`).
//!
//! The scenarios hold all assertions. Each language supplies a worker, which runs commands and logs its
//! handler calls.

mod connecting;
mod consuming;
mod fixture;
mod lifecycle;
mod operating;
mod rust_worker;
mod worker;

use self::fixture::Fixture;
use self::rust_worker::Mistake;
use self::worker::Language;

/// Defines a module with a test for each scenario, and for the further ones that are listed.
macro_rules! suite {
    ($(#[$attribute:meta])? $module:ident, $language:expr $(, $file:ident::$further:ident)*) => {
        mod $module {
            use super::*;

            suite!(@tests [$(#[$attribute])?] $language,
                lifecycle::start_waits_until_the_consumer_is_ready,
                lifecycle::handler_can_close_its_own_consumer,
                consuming::keys_stay_in_order_through_retries,
                consuming::concurrency_limits_the_calls,
                consuming::outcome_decides_what_happens_to_a_message,
                consuming::timeout_cancels_the_handler,
                consuming::lost_shard_cancels_the_handler,
                consuming::failed_batch_dead_letters_only_the_faulty_message,
                consuming::batch_per_key_has_the_waiting_messages_of_one_key,
                consuming::tenant_leaves_handlers_for_the_others,
                consuming::missing_key_field_causes_one_warning,
                consuming::shutdown_waits_for_handlers_until_the_drain_ends,
                consuming::with_handoff_wait_a_job_keeps_only_its_key,
                consuming::keys_continue_at_once_after_a_crash,
                consuming::kill_after_sigterm_is_no_crash,
                consuming::key_of_a_long_job_continues_after_a_kill,
                operating::bytes_arrive_exactly,
                operating::id_identifies_a_message,
                operating::failed_message_stops_only_its_key_in_a_batch,
                operating::failure_stops_its_key_in_calls_that_wait_for_room,
                operating::group_acts_on_one_key,
                operating::skip_cancels_the_handler,
                operating::errors_have_their_classes,
                connecting::secrets_of_the_environment_go_only_to_its_addresses,
                connecting::tls_setting_is_refused_beside_plain_addresses,
                connecting::every_library_has_the_same_redis_options
                $(, $file::$further)*
            );
        }
    };
    (@tests $attribute:tt $language:expr, $($file:ident::$scenario:ident),*) => {
        $(suite!(@test $attribute $language, $file::$scenario);)*
    };
    (@test [$($attribute:tt)*] $language:expr, $file:ident::$scenario:ident) => {
        #[tokio::test]
        $($attribute)*
        async fn $scenario() {
            $file::$scenario($language).await;
        }
    };
}

// A Rust handler cannot go on after its cancellation, because its future is dropped.
suite!(rust, Language::Rust(None));

mod with_python {
    use super::*;

    suite!(
        #[ignore = "needs the Python package: scripts/python verify"]
        threads,
        Language::Python("sync"),
        consuming::handler_that_goes_on_after_its_timeout_keeps_only_its_key
    );
    suite!(
        #[ignore = "needs the Python package: scripts/python verify"]
        asyncio,
        Language::Python("async"),
        consuming::handler_that_goes_on_after_its_timeout_keeps_only_its_key
    );
}

suite!(
    #[ignore = "needs the Node package: scripts/node test"]
    with_node,
    Language::Node,
    consuming::handler_that_goes_on_after_its_timeout_keeps_only_its_key
);

suite!(
    #[ignore = "needs the Java library: scripts/java verify"]
    with_java,
    Language::Java,
    consuming::handler_that_goes_on_after_its_timeout_keeps_only_its_key,
    consuming::keys_continue_at_once_if_only_the_parent_is_killed,
    consuming::frozen_parent_loses_its_keys_and_starts_no_old_call
);

suite!(
    #[ignore = "needs the Go library: scripts/go verify"]
    with_go,
    Language::Go,
    consuming::handler_that_goes_on_after_its_timeout_keeps_only_its_key,
    consuming::keys_continue_at_once_if_only_the_parent_is_killed,
    consuming::frozen_parent_loses_its_keys_and_starts_no_old_call
);

mod wrong_worker {
    use super::*;

    #[tokio::test]
    #[should_panic(expected = "the handler was not cancelled")]
    async fn that_ignores_a_cancellation_is_caught() {
        consuming::timeout_cancels_the_handler(Language::Rust(Some(Mistake::IgnoresCancellation))).await;
    }

    #[tokio::test]
    #[should_panic(expected = "two calls have run one key at once")]
    async fn that_overlaps_a_key_is_caught() {
        consuming::keys_stay_in_order_through_retries(Language::Rust(Some(Mistake::OverlapsKeys))).await;
    }

    #[tokio::test]
    #[should_panic(expected = "the bytes have changed")]
    async fn that_changes_bytes_is_caught() {
        operating::bytes_arrive_exactly(Language::Rust(Some(Mistake::ChangesBytes))).await;
    }
}
