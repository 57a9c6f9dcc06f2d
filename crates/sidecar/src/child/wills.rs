//! Keeps the consumers' wills open until both this process and its parent have ended (ADR 0022).
//!
//! A descriptor that has been sent over a Unix socket stays open until it is received, or until the
//! receiving socket closes. The wills wait in such a *queue*, whose own descriptor waits in the parent's
//! end of another socket. The parent never uses that end, and closes it only after its last handler.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

pub(super) struct SharedWills {
    sender: UnixDatagram,
    /// Holds one datagram, which has the descriptors of all `sockets`.
    queue: UnixDatagram,
    sockets: Mutex<BTreeMap<RawFd, OwnedFd>>,
}

/// Takes a will's socket out of the queue when it is dropped, so that the consumer can reset it.
pub(super) struct SharedWill {
    wills: Arc<SharedWills>,
    socket: RawFd,
}

impl SharedWills {
    /// Sends the queue to the parent through `input`.
    pub(super) fn new(input: impl AsFd) -> io::Result<Self> {
        // Another kernel may collect a queue that no process has open.
        if !cfg!(target_os = "linux") {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let (sender, queue) = UnixDatagram::pair()?;
        send_descriptors(&sender, &[])?;
        send_descriptors(input, &[queue.as_fd()])?;
        Ok(SharedWills { sender, queue, sockets: Mutex::default() })
    }

    /// Adds a will's socket to the queue.
    ///
    /// # Errors
    /// Fails beyond the kernel's limit of 253 descriptors in a datagram.
    pub(super) fn share(self: &Arc<Self>, socket: OwnedFd) -> io::Result<SharedWill> {
        let will = SharedWill { wills: Arc::clone(self), socket: socket.as_raw_fd() };
        self.update(|sockets| drop(sockets.insert(will.socket, socket)))?;
        Ok(will)
    }

    fn update(&self, change: impl FnOnce(&mut BTreeMap<RawFd, OwnedFd>)) -> io::Result<()> {
        let mut sockets = self.sockets.lock();
        change(&mut sockets);
        // The new datagram goes first, so that the other wills are in the queue at all times.
        send_descriptors(&self.sender, &sockets.values().map(AsFd::as_fd).collect::<Vec<_>>())?;
        // Receiving a datagram without its descriptors closes them.
        self.queue.recv(&mut [0]).map(drop)
    }
}

impl Drop for SharedWill {
    fn drop(&mut self) {
        // After a failure, the next update removes the socket.
        let _ = self.wills.update(|sockets| drop(sockets.remove(&self.socket)));
    }
}

fn send_descriptors(socket: impl AsFd, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let rights = SendAncillaryMessage::ScmRights(descriptors);
    let mut space = vec![MaybeUninit::uninit(); rights.size()];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !control.push(rights) {
        return Err(io::ErrorKind::OutOfMemory.into());
    }
    sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use super::*;

    fn is_closed(mut peer: &UnixStream, wait: Duration) -> bool {
        assert!(peer.set_read_timeout(Some(wait)).is_ok());
        peer.read(&mut [0]).is_ok()
    }

    #[test]
    fn withdrawn_will_closes_while_the_others_stay_open() {
        let (input, _parent) = UnixStream::pair().unwrap();
        let wills = Arc::new(SharedWills::new(&input).unwrap());
        let (kept, kept_peer) = UnixStream::pair().unwrap();
        let _kept = wills.share(kept.into()).unwrap();
        // More than a socket's buffer could hold.
        for _ in 0..2_000 {
            let (socket, peer) = UnixStream::pair().unwrap();
            drop(wills.share(socket.into()).unwrap());
            assert!(is_closed(&peer, Duration::from_secs(10)));
        }
        // Only the queue has the socket now.
        wills.sockets.lock().clear();
        assert!(!is_closed(&kept_peer, Duration::from_millis(50)));
    }
}
