//! Replaces the words of every template by its code. No result but the sentences may change.

use std::cell::Cell;
use std::sync::LazyLock;

use libnetwork::fault::Code;
use libnetwork::fault::remedy::{ANY, Advice, HERE, THEN};

use super::{Message, events, findings};

type Lists = [&'static [Code]; 3];

thread_local! {
    static IS_REPLACED: Cell<bool> = const { Cell::new(false) };
}

/// Returns the codes that this thread uses.
pub(crate) fn replaced(lists: Lists) -> Lists {
    static BLANK: LazyLock<Lists> = LazyLock::new(|| {
        let lists = [events::ALL, findings::ALL, libnetwork::fault::codes::ALL];
        lists.map(|it| &*Vec::from_iter(it.iter().map(blank)).leak())
    });
    if IS_REPLACED.get() { *BLANK } else { lists }
}

/// Returns the result of `run`, which must be the same with the replaced templates.
#[track_caller]
pub(crate) fn with_both<T: PartialEq + std::fmt::Debug>(run: impl Fn() -> T) -> T {
    let worded = run();
    IS_REPLACED.set(true);
    let coded = run();
    IS_REPLACED.set(false);
    assert_eq!(worded, coded);
    worded
}

pub(crate) fn placeholders(sentence: &str) -> impl Iterator<Item = &str> {
    let parts = sentence.split('{').skip(1);
    parts.map(|part| part.split_once('}').unwrap().0)
}

/// Keeps only the commands, the arguments, and the three values of a step that the API defines.
fn blank(code: &Code) -> Code {
    let words = |template: &'static str| match template {
        "" | ANY | HERE | THEN => template,
        _ => placeholders(template)
            .fold(code.function.to_owned(), |text, it| text + "_{" + it + "}")
            .leak(),
    };
    let steps = code.remedy.iter().map(|it| Advice {
        situation: words(it.situation),
        host: words(it.host),
        action: words(it.action),
        ..*it
    });
    Code {
        text: words(code.text),
        remedy: Vec::from_iter(steps).leak(),
        ..*code
    }
}

#[test]
#[should_panic = "host_hidden"]
fn sentences_do_change() {
    with_both(|| {
        Message::from(&findings::host_hidden())
            .write("")
            .unwrap()
            .text
    });
}
