//! Tells the connection table when a response is ready and when its body has been produced.

use std::pin::Pin;
use std::task::{Context, Poll};

use actix_web::body::{BodySize, BoxBody, MessageBody};
use actix_web::dev::ServiceResponse;
use actix_web::web::Bytes;

use crate::services::connections::ActiveRequest;

/// Charges `response` to its connection, and keeps `request` active until the body ends.
pub(super) fn attach(response: ServiceResponse, request: ActiveRequest) -> ServiceResponse {
    request.record_response(match response.response().body().size() {
        BodySize::Sized(bytes) => usize::try_from(bytes).unwrap_or(usize::MAX),
        // actix polls a stream only while its write buffer has room.
        BodySize::None | BodySize::Stream => 0,
    });
    response.map_body(|_, body| BoxBody::new(ActiveBody { body, _request: request }))
}

struct ActiveBody {
    body: BoxBody,
    _request: ActiveRequest,
}

impl MessageBody for ActiveBody {
    type Error = <BoxBody as MessageBody>::Error;

    fn size(&self) -> BodySize {
        self.body.size()
    }

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Self::Error>>> {
        Pin::new(&mut self.body).poll_next(context)
    }
}
