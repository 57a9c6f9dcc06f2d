//! `POST …/members/{m}/will` (protocol: "Last will").

use std::convert::Infallible;
use std::rc::Rc;

use actix_web::http::header::ContentType;
use actix_web::web::{Bytes, Data};
use actix_web::{HttpRequest, HttpResponse};
use futures_util::{StreamExt, future, stream};
use rsc_protocol::ErrorCode;
use rsc_protocol::will::WillRequest;
use tokio::sync::oneshot;

use crate::http::error::ApiError;
use crate::http::extract::body::JsonBody;
use crate::http::extract::names::MemberPath;
use crate::http::extract::source::connection;
use crate::http::state::AppState;
use crate::services::connections::{FinWatch, NotDirect};

/// Holds a member's will. The response has an empty body that lasts as long as the will.
///
/// Nothing is sent meanwhile: a kernel that closes a socket with unread data sends a reset, not a FIN.
pub(crate) async fn will(
    http: HttpRequest,
    path: MemberPath,
    state: Data<AppState>,
    JsonBody(request): JsonBody<WillRequest>,
) -> Result<HttpResponse, ApiError> {
    if !state.accepts_wills {
        return Err(ApiError::new(ErrorCode::NotFound, "wills are turned off (server.wills)"));
    }
    let segment_size = request.segment_size;
    let will = state.coordinator.accept_will(path.group, path.member_id, request)?;
    let refuse = |reason: NotDirect| ApiError::new(ErrorCode::ConnectionNotDirect, reason.to_string());
    let Some((connection, watch)) = connection(&http).zip(http.conn_data::<Rc<FinWatch>>()) else {
        return Err(refuse(NotDirect::OtherSegmentSize));
    };
    watch.check_direct(segment_size).map_err(refuse)?;
    connection.hold_will();
    let fin = watch.arm();
    let (response_end, response_ended) = oneshot::channel::<Infallible>();
    // A task of its own, because the FIN also ends the connection's task.
    actix_rt::spawn(async move {
        let has_process_ended = tokio::select! {
            fin = fin => fin.is_ok(),
            () = state.coordinator.terminating() => false,
        };
        drop(response_end);
        if has_process_ended {
            // Boxed to keep the task small while it waits.
            Box::pin(will.execute()).await;
        }
    });
    let body = stream::once(response_ended).filter_map(|_| future::ready(None::<Result<Bytes, Infallible>>));
    Ok(HttpResponse::Ok().content_type(ContentType::plaintext()).force_close().streaming(body))
}
