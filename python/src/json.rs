//! Encodes data that consists of JSON's own types, several times faster than Python's encoder.
//!
//! The documents are those that `rsc/_json.py` would write. It handles all other data, and reports every error.

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple};

/// Deeper data may have a cycle.
const MAX_DEPTH: usize = 32;

#[pyfunction]
pub(crate) fn plain_json<'py>(data: &Bound<'py, PyAny>) -> Option<Bound<'py, PyBytes>> {
    let mut document = Vec::new();
    write_plain(data, &mut document)?;
    Some(PyBytes::new(data.py(), &document))
}

/// Appends the document for `data`. Returns `None`, after any part of it, if `data` is not plain.
///
/// A subclass is not plain, so no Python code runs here, which could change a dictionary during its iteration.
pub(crate) fn write_plain(data: &Bound<'_, PyAny>, document: &mut Vec<u8>) -> Option<()> {
    write_value(data, MAX_DEPTH, document)
}

fn write_value(value: &Bound<'_, PyAny>, depth_left: usize, document: &mut Vec<u8>) -> Option<()> {
    let depth_left = depth_left.checked_sub(1)?;
    if value.is_exact_instance_of::<PyString>() {
        write_text(value, document)
    } else if value.is_exact_instance_of::<PyInt>() {
        serde_json::to_writer(document, &value.extract::<i64>().ok()?).ok()
    } else if let Ok(dictionary) = value.cast_exact::<PyDict>() {
        write_joined(dictionary.iter(), *b"{}", document, |(name, item), document| {
            write_text(&name, document)?;
            document.push(b':');
            write_value(&item, depth_left, document)
        })
    } else if let Ok(list) = value.cast_exact::<PyList>() {
        write_joined(list.iter(), *b"[]", document, |item, document| write_value(&item, depth_left, document))
    } else if let Ok(tuple) = value.cast_exact::<PyTuple>() {
        write_joined(tuple.iter(), *b"[]", document, |item, document| {
            write_value(&item, depth_left, document)
        })
    } else if let Ok(number) = value.cast_exact::<PyFloat>() {
        // Rust would spell exponents differently.
        let text = number.value().is_finite().then(|| number.repr())?.ok()?;
        document.extend_from_slice(text.to_str().ok()?.as_bytes());
        Some(())
    } else if let Ok(flag) = value.cast_exact::<PyBool>() {
        serde_json::to_writer(document, &flag.is_true()).ok()
    } else {
        value.is_none().then(|| document.extend_from_slice(b"null"))
    }
}

fn write_text(value: &Bound<'_, PyAny>, document: &mut Vec<u8>) -> Option<()> {
    serde_json::to_writer(document, plain_text(value)?).ok()
}

/// Returns `None` for a subclass of `str`, and for a text with a surrogate.
pub(crate) fn plain_text<'a>(value: &'a Bound<'_, PyAny>) -> Option<&'a str> {
    value.cast_exact::<PyString>().ok()?.to_str().ok()
}

fn write_joined<T>(
    items: impl Iterator<Item = T>,
    [opening, closing]: [u8; 2],
    document: &mut Vec<u8>,
    write_item: impl Fn(T, &mut Vec<u8>) -> Option<()>,
) -> Option<()> {
    document.push(opening);
    for (index, item) in items.enumerate() {
        if index > 0 {
            document.push(b',');
        }
        write_item(item, document)?;
    }
    document.push(closing);
    Some(())
}
