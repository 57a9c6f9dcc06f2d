//! `rsc._native`, the non-blocking layer between the Python package and the Rust client.
//!
//! Two rules keep the interpreter and the client independent:
//!
//! - Rust threads never touch Python objects. They store results and wake Python through a socket.
//! - No function here blocks or releases the GIL. All waiting happens in Python, where signals,
//!   cancellation and interpreter shutdown already work. Only `exit` waits, once Python has ended.
//!
//! Do not create Python objects while holding a lock: the garbage collector may then drop an
//! object that needs the same lock. `rsc/_native.pyi` documents the interface.
#![cfg(feature = "extension")]

mod batch;
mod callbacks;
mod consumer;
mod error;
mod exit;
mod group;
mod json;
mod lifecycle;
mod logs;
mod metrics;
mod operation;
mod process;
mod producer;
mod settings;
mod testing;
mod validity;

/// Messages are allocated on one thread and freed on another, which is slow with glibc's allocator.
/// Python and other native modules keep their own allocators.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[pyo3::pymodule(gil_used = true)]
mod _native {
    #[pymodule_export]
    use crate::batch::{Batch, Message};
    #[pymodule_export]
    use crate::callbacks::Call;
    #[pymodule_export]
    use crate::consumer::Consumer;
    #[pymodule_export]
    use crate::exit::Finalizer;
    #[pymodule_export]
    use crate::group::Group;
    #[pymodule_export]
    use crate::json::plain_json;
    #[pymodule_export]
    use crate::logs::take_logs;
    #[pymodule_export]
    use crate::metrics::read_metrics;
    #[pymodule_export]
    use crate::operation::{Operation, take_woken};
    #[pymodule_export]
    use crate::process::wakeup_sockets;
    #[pymodule_export]
    use crate::producer::{Outgoing, Producer};
    #[pymodule_export]
    use crate::settings::Options;
    #[pymodule_export]
    use crate::testing::{dead_letters, wait_until_consumed};

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");

    #[pymodule_init]
    fn init() {
        crate::logs::install();
        crate::metrics::install();
    }
}
