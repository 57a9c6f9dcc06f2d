//! Validates a request to give up key order for one resize (protocol: "Key order").
//!
//! The request gets `GROUP_NOT_WAITING` unless the group is waiting, and any epoch that it names is the
//! next.

use rsc_actors::error::{CoordinatorError, Result};
use rsc_group_core::WatermarkRaise;
use rsc_protocol::ordering::{GiveUpOrderRequest, GiveUpOrderResponse};
use rsc_protocol::plan::Confirmation;
use rsc_protocol::{ErrorCode, GroupKey};

use super::GroupAdmin;
use crate::admin::validate::check_request;
use crate::health::blocked;
use crate::stream::groups::load_group;

/// Returns the change to commit, and its effect on the group as it was read.
pub(crate) async fn plan(
    admin: &GroupAdmin,
    key: &GroupKey,
    request: &GiveUpOrderRequest,
) -> Result<(WatermarkRaise, GiveUpOrderResponse)> {
    check_request(&request.requested_by, Some(&request.reason))?;
    let group = load_group(&admin.catalog, key).await?;
    if group.metadata_correction.is_some() {
        return Err(CoordinatorError::in_correction(key));
    }
    let status = admin.reader.order_status(&group).await?;
    let not_waiting = |detail: &str| {
        CoordinatorError::new(ErrorCode::GroupNotWaiting, format!("group {key} is not waiting for {detail}"))
    };
    let ordering = &group.ordering;
    let Some(epoch) = status.next_epoch else {
        return Err(not_waiting("messages from before a resize"));
    };
    if let Some(expected) = request.epoch.filter(|expected| *expected != epoch) {
        return Err(not_waiting(&format!("the resize with epoch {expected}, but for epoch {epoch}")));
    }
    if request.dry_run {
        blocked::ensure_writable(&admin.health, std::slice::from_ref(&group)).await?;
    }
    let response = GiveUpOrderResponse {
        dry_run: request.dry_run,
        previous_watermark: ordering.watermark,
        epoch,
        has_later_resize: epoch < ordering.layout.epoch,
        overtaken: status.waiting_for,
        confirm_with: request
            .dry_run
            .then(|| Box::new(Confirmation { epoch: Some(epoch), ..Confirmation::default() })),
    };
    Ok((WatermarkRaise { is_override: true, ..ordering.raise_to(epoch) }, response))
}
