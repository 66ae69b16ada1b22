//! The paths by which other crates name items. Rustdoc reports where an item is defined, which is often a private module.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use rustdoc_types::{Attribute, Crate, Id, Item, ItemEnum};

/// Modules of other crates that define items, with the module that exports them. The first match counts. Other items are in
/// the root of their crate, or in a top-level module of `std`.
const FOREIGN: [(&str, &str); 18] = [
    ("core::sync::atomic", "std::sync::atomic"),
    ("std::os::fd", "std::os::fd"),
    ("std::os::unix::net", "std::os::unix::net"),
    ("axum::middleware", "axum::middleware"),
    ("axum_core::response", "axum::response"),
    ("axum_core::extract", "axum::extract"),
    ("clap_builder", "clap"),
    ("http::", "hyper::http"),
    ("rand_core", "rand"),
    ("rustls::error", "tokio_rustls::rustls"),
    ("rustls::webpki", "tokio_rustls::rustls::server"),
    (
        "rustls_pki_types::pem",
        "tokio_rustls::rustls::pki_types::pem",
    ),
    ("serde_core", "serde"),
    ("tokio::sync::watch", "tokio::sync::watch"),
    ("tokio::sync::mpsc", "tokio::sync::mpsc"),
    ("tokio::net", "tokio::net"),
    ("tokio::time", "tokio::time"),
    ("utoipa_axum::router", "utoipa_axum::router"),
];

/// Items of `std` that need no path.
const PRELUDE: [&str; 21] = [
    "std::boxed::Box",
    "std::clone::Clone",
    "std::cmp::Eq",
    "std::cmp::Ord",
    "std::cmp::PartialEq",
    "std::cmp::PartialOrd",
    "std::convert::From",
    "std::convert::Into",
    "std::default::Default",
    "std::future::Future",
    "std::iter::IntoIterator",
    "std::iter::Iterator",
    "std::marker::Copy",
    "std::marker::Send",
    "std::marker::Sized",
    "std::marker::Sync",
    "std::marker::Unpin",
    "std::option::Option",
    "std::result::Result",
    "std::string::String",
    "std::vec::Vec",
];

/// One path of an item.
#[derive(Debug)]
pub(super) struct Export<'a> {
    pub(super) path: String,
    pub(super) library: &'a Crate,
    pub(super) id: Id,
    /// The item or a module on the path has `#[doc(hidden)]`.
    pub(super) is_hidden: bool,
}

/// All paths of some crates.
#[derive(Debug)]
pub(super) struct Paths<'a> {
    exports: Vec<Export<'a>>,
    /// The shortest path of each item, by the place of its definition. Hidden paths count last.
    best: BTreeMap<&'a [String], String>,
    /// Paths that [`Self::of`] has returned.
    used: RefCell<BTreeSet<String>>,
}

impl<'a> Paths<'a> {
    pub(super) fn new(crates: &'a [Crate]) -> Self {
        let mut exports = Vec::new();
        for library in crates {
            let root = &library.index[&library.root];
            let name = root.name.as_deref().unwrap_or_default();
            let name = if name == "daemon" { "agent" } else { name };
            collect(library, root, (name, false), &mut exports);
        }
        exports.sort_by(|one, other| one.path.cmp(&other.path));
        let mut ranked: Vec<&Export<'_>> = exports.iter().collect();
        ranked.sort_by_key(|it| (it.is_hidden, it.path.matches("::").count()));
        let mut best = BTreeMap::new();
        for export in ranked {
            let library = export.library;
            let summary = library.paths.get(&export.id);
            if let Some(summary) = summary.filter(|summary| summary.crate_id == 0) {
                best.entry(&summary.path[..])
                    .or_insert_with(|| export.path.clone());
            }
        }
        Self {
            exports,
            best,
            used: RefCell::default(),
        }
    }

    pub(super) fn exports(&self) -> &[Export<'a>] {
        &self.exports
    }

    pub(super) fn used(&self) -> BTreeSet<String> {
        self.used.borrow().clone()
    }

    /// Returns the path of an item that `library` refers to.
    pub(super) fn of(&self, library: &Crate, id: Id) -> String {
        let defined = &library.paths[&id].path;
        let Some(path) = self.best.get(&defined[..]) else {
            return foreign(defined);
        };
        self.used.borrow_mut().insert(path.clone());
        path.clone()
    }
}

/// Returns true if an item has `#[doc(hidden)]`.
pub(super) fn is_hidden(item: &Item) -> bool {
    let mut attributes = item.attrs.iter();
    attributes.any(|it| matches!(it, Attribute::Other(text) if text.contains("doc(hidden)")))
}

/// Adds all that a module exports, directly and in its modules.
fn collect<'a>(
    library: &'a Crate,
    module: &Item,
    (prefix, is_in_hidden): (&str, bool),
    exports: &mut Vec<Export<'a>>,
) {
    let children = if let ItemEnum::Module(module) = &module.inner {
        &module.items[..]
    } else if let ItemEnum::Enum(variants) = &module.inner {
        &variants.variants[..]
    } else {
        &[]
    };
    for item in children.iter().filter_map(|id| library.index.get(id)) {
        let is_hidden = is_in_hidden || is_hidden(item);
        let (name, id, is_glob) = match &item.inner {
            ItemEnum::Use(import) => (Some(&import.name), import.id, import.is_glob),
            _ => (item.name.as_ref(), Some(item.id), false),
        };
        let (Some(name), Some(id)) = (name, id) else {
            continue;
        };
        let target = library.index.get(&id);
        if is_glob {
            let target = target.expect("no glob imports from other crates");
            collect(library, target, (prefix, is_hidden), exports);
            continue;
        }
        let is_hidden = is_hidden || target.is_some_and(self::is_hidden);
        let path = format!("{prefix}::{name}");
        if let Some(module) = target.filter(|it| matches!(it.inner, ItemEnum::Module(_))) {
            collect(library, module, (&path, is_hidden), exports);
        }
        exports.push(Export {
            path,
            library,
            id,
            is_hidden,
        });
    }
}

/// Returns the path of an item of another crate. A wrong guess shows when the program is compiled.
fn foreign(defined: &[String]) -> String {
    let (whole, name) = (defined.join("::"), &defined[defined.len() - 1]);
    let listed = FOREIGN.iter().find(|(module, _)| whole.starts_with(module));
    let path = match (listed, defined[0].as_str()) {
        _ if name == "DeserializeOwned" => format!("serde::de::{name}"),
        (Some((_, module)), _) => format!("{module}::{name}"),
        (None, "alloc" | "core" | "std") => format!("std::{}::{name}", defined[1]),
        (None, root) => format!("{root}::{name}"),
    };
    match PRELUDE.contains(&path.as_str()) {
        true => name.clone(),
        false => path,
    }
}
