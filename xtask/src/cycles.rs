//! Checks that the top-level modules below a directory import each other without a cycle, and that they are few.
//!
//! The check follows the `mod` declarations from the directory's `mod.rs`, `main.rs` or `lib.rs`, the root. Each path in a `use`
//! declaration or in other code counts as an import. A name that the root imports counts for the module that it comes from, and
//! one that the root defines counts for none. Comments, strings and `#[cfg(test)]` items are skipped.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::{fs, io};

/// Longest chain of `use` declarations that is followed. `use log::log;` refers to itself.
const ALIASES_MAX: usize = 8;

/// Limit on the top-level modules of a crate. More do not show its architecture.
const TOP_MODULES_MAX: usize = 16;

/// Keywords of items that can have a comma outside of brackets.
const ITEMS: [&str; 6] = ["fn", "impl", "struct", "enum", "trait", "type"];

/// Segments of a path. The path of a module starts below `crate`.
type Segments = Vec<String>;

/// One example import for each module that a module imports.
type Graph = BTreeMap<String, BTreeMap<String, String>>;

/// An identifier, `::` or a punctuation character, with its line.
type Token<'a> = (&'a str, usize);

/// The modules below a directory, and the paths in them.
#[derive(Debug, Default)]
struct Tree {
    root: Segments,
    modules: BTreeSet<Segments>,
    /// Path that `use` binds to a name in a module.
    aliases: BTreeMap<(Segments, String), Segments>,
    /// Each path with its module and its `file:line`.
    paths: Vec<(Segments, Segments, String)>,
}

/// Returns the findings for `dir`, which is the `src` of a crate in `workspace` or a directory in it.
pub(crate) fn check(workspace: &Path, dir: &str) -> io::Result<Vec<String>> {
    let root = dir.split('/').skip_while(|part| *part != "src").skip(1);
    let root: Segments = root.map(str::to_owned).collect();
    let file = match root.is_empty() {
        true if workspace.join(dir).join("main.rs").exists() => "main.rs",
        true => "lib.rs",
        false => "mod.rs",
    };
    let mut tree = Tree {
        root: root.clone(),
        ..Tree::default()
    };
    tree.read(workspace, &format!("{dir}/{file}"), dir, &root)?;
    let (mut findings, mut graph) = (Vec::new(), Graph::new());
    let count = tree.modules.iter().filter(|it| it.len() == 1).count();
    if count > TOP_MODULES_MAX {
        findings.push(format!(
            "{dir}: {count} top-level modules, limit {TOP_MODULES_MAX}"
        ));
    }
    for (module, path, place) in &tree.paths {
        let Some(target) = tree.resolve(module, path, ALIASES_MAX) else {
            continue;
        };
        let (from, to) = (tree.top_level(module), tree.top_level(&target));
        let example = format!("{place}: {}", path.join("::"));
        if example.ends_with('*') && target.starts_with(&root) && (from.is_none() || to.is_none()) {
            findings.push(format!("{example} hides which modules are imported"));
        } else if let Some((from, to)) = from.zip(to).filter(|(from, to)| from != to) {
            let imports = graph.entry(from.clone()).or_default();
            imports.entry(to.clone()).or_insert(example);
        }
    }
    // Each round removes the edges that it reports, so that other cycles show.
    while let Some(cycle) = shortest_cycle(&graph) {
        let mut finding = format!("{dir}: import cycle {}", cycle.join(" -> "));
        for (from, to) in cycle.iter().zip(&cycle[1..]) {
            let example = graph.get_mut(from).and_then(|imports| imports.remove(to));
            finding += &format!("\n  {from} -> {to}: {}", example.unwrap_or_default());
        }
        findings.push(finding);
    }
    Ok(findings)
}

impl Tree {
    /// Adds the file of a module, and those of its children in `dir`.
    fn read(&mut self, base: &Path, file: &str, dir: &str, module: &[String]) -> io::Result<()> {
        let text = fs::read_to_string(base.join(file))
            .map_err(|error| io::Error::new(error.kind(), format!("{file}: {error}")))?;
        let tokens = tokens(&text);
        let (mut rest, mut current) = (tokens.as_slice(), module.to_vec());
        // For each open brace, true if it is that of a module.
        let mut braces = Vec::new();
        while let [(first, line), after @ ..] = rest {
            let mut found = Vec::new();
            rest = match (*first, after) {
                ("#", _) if is_test_attribute(after) => skip_item(after),
                ("mod", [(name, _), (end @ (";" | "{"), _), after @ ..]) => {
                    let child = [&current[..], &[(*name).to_owned()]].concat();
                    self.modules.insert(child.clone());
                    if *end == "{" {
                        braces.push(true);
                        current = child;
                    } else {
                        let dir = format!("{dir}/{}", child[module.len()..].join("/"));
                        let file = Some(format!("{dir}.rs")).filter(|it| base.join(it).exists());
                        let file = file.unwrap_or_else(|| format!("{dir}/mod.rs"));
                        self.read(base, &file, &dir, &child)?;
                    }
                    after
                }
                ("{", _) => {
                    braces.push(false);
                    after
                }
                ("}", _) => {
                    current.truncate(current.len() - usize::from(braces.pop() == Some(true)));
                    after
                }
                ("use", _) => parse_paths(after, Vec::new(), &mut found),
                (_, [("::", _), ..]) if is_word(first) => parse_paths(rest, Vec::new(), &mut found),
                _ => after,
            };
            for (path, name) in found {
                if *first == "use" {
                    self.aliases.insert((current.clone(), name), path.clone());
                }
                let place = format!("{file}:{line}");
                self.paths.push((current.clone(), path, place));
            }
        }
        Ok(())
    }

    /// Returns a path as seen from `crate`, or `None` if it leads to another crate or a local name.
    fn resolve(&self, module: &[String], path: &[String], aliases_max: usize) -> Option<Segments> {
        let mut at = module.to_vec();
        for (index, segment) in path.iter().enumerate() {
            let child = [&at[..], std::slice::from_ref(segment)].concat();
            let alias = self.aliases.get(&(at.clone(), segment.clone()));
            let alias = alias.filter(|_| index == 0 || at == self.root);
            match (segment.as_str(), alias) {
                ("crate", _) => at.clear(),
                ("self" | "*", _) => {}
                ("super", _) => at.truncate(at.len().checked_sub(1)?),
                _ if self.modules.contains(&child) => at = child,
                (_, Some(alias)) => at = self.resolve(&at, alias, aliases_max.checked_sub(1)?)?,
                _ if index == 0 || at == self.root => return None,
                _ => at = child,
            }
        }
        Some(at)
    }

    /// Returns the top-level module that contains a path.
    fn top_level<'a>(&self, path: &'a [String]) -> Option<&'a String> {
        path.strip_prefix(&self.root[..])?.first()
    }
}

/// Returns the modules of a shortest cycle, with the first one again at the end.
fn shortest_cycle(graph: &Graph) -> Option<Segments> {
    let through = |start: &String| {
        let (mut queue, mut seen) = (VecDeque::from([vec![start.clone()]]), BTreeSet::new());
        while let Some(path) = queue.pop_front() {
            for next in graph.get(path.last()?).into_iter().flat_map(BTreeMap::keys) {
                let longer = [&path[..], std::slice::from_ref(next)].concat();
                if next == start {
                    return Some(longer);
                }
                if seen.insert(next) {
                    queue.push_back(longer);
                }
            }
        }
        None
    };
    graph.keys().filter_map(through).min_by_key(Vec::len)
}

/// Parses a path or a tree such as `a::{b, c as d}` into paths, each with the name that it binds. Returns the tokens after it.
fn parse_paths<'a, 'b>(
    mut rest: &'a [Token<'b>],
    mut path: Segments,
    found: &mut Vec<(Segments, String)>,
) -> &'a [Token<'b>] {
    loop {
        match rest {
            [("{", _), ..] => {
                while let [("{" | ",", _), after @ ..] = rest {
                    rest = parse_paths(after, path.clone(), found);
                }
                return rest.get(1..).unwrap_or_default();
            }
            [(word, _), after @ ..] if is_word(word) || *word == "*" => {
                path.push((*word).to_owned());
                rest = after;
            }
            // A trailing comma in a tree.
            [("}", _), ..] => return rest,
            _ => break,
        }
        let [("::", _), after @ ..] = rest else {
            break;
        };
        rest = after;
    }
    let name = match rest {
        [("as", _), (name, _), after @ ..] => {
            rest = after;
            Some((*name).to_owned())
        }
        _ => path.iter().rfind(|segment| *segment != "self").cloned(),
    };
    found.extend(name.map(|name| (path, name)));
    rest
}

/// Returns true if the tokens after a `#` restrict an item to tests.
fn is_test_attribute(tokens: &[Token<'_>]) -> bool {
    let text: String = tokens.iter().take(7).map(|(text, _)| *text).collect();
    text.starts_with("[cfg(test)") || text == "[cfg(all(test,"
}

/// Returns the tokens after the next item, field or statement.
fn skip_item<'a, 'b>(tokens: &'a [Token<'b>]) -> &'a [Token<'b>] {
    let (mut depth, mut is_item) = (0_usize, false);
    for (at, (text, _)) in tokens.iter().enumerate() {
        match (*text, depth) {
            (")" | "]" | "}", 0) => return &tokens[at..],
            ("}", 1) | (";", 0) => return &tokens[at + 1..],
            (",", 0) if !is_item => return &tokens[at + 1..],
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", _) => depth -= 1,
            _ => is_item |= depth == 0 && ITEMS.contains(text),
        }
    }
    &[]
}

/// Splits source code into tokens, without comments and the literals of strings and characters.
fn tokens(mut rest: &str) -> Vec<Token<'_>> {
    let (mut tokens, mut line) = (Vec::new(), 1);
    while let Some(first) = rest.chars().next() {
        let skipped = comment_or_literal(rest);
        let (text, after) = rest.split_at(match skipped {
            Some(length) => length,
            None if rest.starts_with("::") => 2,
            None if is_word(rest) => rest.len() - rest.trim_start_matches(is_word_char).len(),
            None => first.len_utf8(),
        });
        if skipped.is_none() && !first.is_whitespace() {
            tokens.push((text, line));
        }
        line += text.matches('\n').count();
        rest = after;
    }
    tokens
}

/// Returns the length of the comment, string or character that a text starts with.
fn comment_or_literal(text: &str) -> Option<usize> {
    let until = |from: usize, end: &str| Some(from + text.get(from..)?.find(end)? + end.len());
    let raw = text.strip_prefix(['b', 'c']).unwrap_or(text);
    if let Some(raw) = raw.strip_prefix('r')
        && let Some(body) = raw.trim_start_matches('#').strip_prefix('"')
    {
        let hashes = &raw[..raw.len() - body.len() - 1];
        return until(text.len() - body.len(), &format!("\"{hashes}"));
    }
    let mut chars = text.char_indices();
    match (chars.next()?.1, chars.clone().next()?.1) {
        ('/', '/') => until(2, "\n").or(Some(text.len())),
        ('/', '*') => until(2, "*/"),
        ('\'', '\\') => until(3, "'"),
        // A lifetime has no closing quote.
        ('\'', _) => chars.nth(1).filter(|it| it.1 == '\'').map(|it| it.0 + 1),
        ('"', _) => loop {
            match chars.next()? {
                (at, '"') => break Some(at + 1),
                (_, '\\') => chars.next()?,
                other => other,
            };
        },
        _ => None,
    }
}

fn is_word(text: &str) -> bool {
    text.starts_with(is_word_char)
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn planted_cycle_is_reported_with_an_import_for_each_edge() {
        let expected = "x/src/k: import cycle a -> b -> c -> a\n  \
            a -> b: x/src/k/a/inner.rs:2: super::super::b::B\n  \
            b -> c: x/src/k/b.rs:1: crate::k::c::C\n  \
            c -> a: x/src/k/c.rs:1: super::a::A";
        assert_eq!(findings("use super::a::A;"), [expected]);
    }

    #[test]
    fn every_form_of_path_closes_a_cycle() {
        for code in [
            "use crate::{other, k::{Own, a::{self, A},},};",
            "use super::Exported;",
            "use crate::k::renamed::f;",
            "use crate::k::{self as parent}; fn f() { parent::a::f() }",
            "fn f<'x>(_: &'x u8) { g('\"', '\\'', \"\\\"\"); super::a::f::<u8>() }",
            "mod inline { use super::super::a; }",
            "mod inline { fn f() {} } use super::a;",
            "#[cfg(test)] mod tests; use super::a;",
            "struct S { #[cfg(test)] x: u8, y: super::a::A }",
            "#[cfg(any(test, feature = \"x\"))] use super::a;",
        ] {
            let found = findings(code);
            assert!(found.concat().contains("c -> a: "), "{code}: {found:?}");
        }
    }

    #[test]
    fn comments_tests_and_other_modules_close_no_cycle() {
        for code in [
            "/// [`super::a`]\n/* super::a */ fn f() { g(\"super::a\", r#\"\" super::a \"\"#) }",
            "#[cfg(test)] mod tests { use super::super::a; }",
            "#[cfg(test)] fn f<X, Y>() { super::a::f() }",
            "use super::Own; use crate::a; use other::a::A; use log::log;",
            "mod a { use super::a; } use a::A;",
        ] {
            assert_eq!(findings(code), [""; 0], "{code}");
        }
    }

    #[test]
    fn crate_has_few_top_level_modules() {
        for (count, expected) in [(TOP_MODULES_MAX, 0), (TOP_MODULES_MAX + 1, 1)] {
            let modules = Vec::from_iter((0..count).map(|it| format!("mod m{it} {{}}")));
            let found = check_files("x/src", &[("lib.rs", &modules.concat())]);
            assert_eq!(found.len(), expected);
        }
    }

    #[test]
    fn glob_import_of_the_root_is_reported() {
        let expected = "x/src/k/c.rs:1: super::* hides which modules are imported";
        assert_eq!(findings("use super::*;"), [expected]);
    }

    #[test]
    fn library_beside_a_program_is_another_crate() {
        let with = |b| {
            let files = [
                ("main.rs", "mod a; mod b;"),
                ("lib.rs", "mod api; mod a;"),
                ("api.rs", "use crate::a;"),
                ("a.rs", "use crate::b; use x::api;"),
                ("b.rs", b),
            ];
            check_files("x/src", &files).len()
        };
        assert_eq!((with("use x::a;"), with("use crate::a;")), (0, 1));
    }

    /// Checks a directory in which `a` imports `b`, `b` imports `c`, and `c` has this code.
    fn findings(c: &str) -> Vec<String> {
        let root = "mod a; mod b; mod c; pub use a::{Exported, inner as renamed}; struct Own;";
        let files = [
            ("mod.rs", root),
            ("a/mod.rs", "mod inner;"),
            ("a/inner.rs", "\nuse super::super::{Own, b::B};"),
            ("b.rs", "fn f() -> crate::k::c::C {}"),
            ("c.rs", c),
        ];
        check_files("x/src/k", &files)
    }

    fn check_files(dir: &str, files: &[(&str, &str)]) -> Vec<String> {
        let workspace = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = workspace.path().join(dir).join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        check(workspace.path(), dir).unwrap()
    }
}
