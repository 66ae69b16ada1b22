//! Lines of Rust that compile only while an item can be used as in its release.

use std::collections::BTreeMap;

use rustdoc_types::{
    Attribute, Enum, Function, Generics, Id, Impl, Item, ItemEnum, Struct, StructKind, Trait, Type,
    VariantKind, Visibility,
};

use super::paths::{Export, Paths, is_hidden};
use super::syntax::{Parameters, Syntax, arguments, join};

/// Traits that callers cannot name or do not rely on.
const IGNORED_TRAITS: [&str; 8] = [
    "ComposeSchema",
    "Drop",
    "Freeze",
    "RefUnwindSafe",
    "StructuralPartialEq",
    "TrivialClone",
    "UnsafeUnpin",
    "UnwindSafe",
];

/// Returns the lines for one path of an item. Only its shortest path gets more than an import.
pub(super) fn of(export: &Export<'_>, paths: &Paths<'_>) -> Vec<String> {
    let (path, library) = (&export.path, export.library);
    let mut lines = vec![format!("use {path} as _;")];
    let item = library.index.get(&export.id);
    let Some(item) = item.filter(|_| paths.of(library, export.id) == *path) else {
        return lines;
    };
    let syntax = Syntax {
        library,
        paths,
        this: "Self",
        elided: "'_",
    };
    let checks = match &item.inner {
        ItemEnum::Function(function) => vec![call(syntax, path, function, None)],
        ItemEnum::Constant { type_, .. } => {
            vec![format!("const C: {} = {path};", syntax.ty(type_))]
        }
        ItemEnum::Static(it) => vec![format!("static S: &{} = &{path};", syntax.ty(&it.type_))],
        ItemEnum::TypeAlias(alias) => {
            let own = Own::new(syntax, path, &alias.generics);
            let output = format!(" -> Box<{}>", syntax.ty(&alias.type_));
            vec![own.function(&format!("it: Box<{}>", own.ty), &output, "it")]
        }
        ItemEnum::Struct(it) => Own::new(syntax, path, &it.generics).of_struct(item, it),
        ItemEnum::Enum(it) => Own::new(syntax, path, &it.generics).of_enum(item, it),
        ItemEnum::Trait(it) => of_trait(syntax, path, it),
        _ => Vec::new(),
    };
    let checks = checks.into_iter();
    lines.extend(checks.map(|check| format!("const _: () = {{ {check} }};")));
    lines
}

/// Returns a function with the signature of `path` that calls it.
fn call(syntax: Syntax<'_>, path: &str, function: &Function, outer: Option<&Generics>) -> String {
    let signature = &function.sig;
    // A result borrows from `&self`, which is an ordinary argument here.
    let borrows_self = matches!(
        signature.inputs.first(),
        Some((name, Type::BorrowedRef { lifetime: None, .. })) if name == "self"
    );
    let lifetimes = if borrows_self { &["'s"][..] } else { &[] };
    let elided = lifetimes.first().unwrap_or(&"'_");
    let of_self = Syntax { elided, ..syntax };
    let inputs = signature.inputs.iter().enumerate();
    let inputs = inputs.map(|(at, (_, ty))| match ty {
        Type::BorrowedRef { is_mutable, .. } if at == 0 && borrows_self => {
            let mutable = if *is_mutable { "mut " } else { "" };
            format!("a0: &'s {mutable}{}", syntax.this)
        }
        _ => format!("a{at}: {}", syntax.ty(ty)),
    });
    let inputs = join(inputs, ", ");
    let generics: Vec<&Generics> = outer.into_iter().chain([&function.generics]).collect();
    let Parameters { list, clause } = syntax.parameters(&generics, lifetimes);
    let given = match arguments(&function.generics, false) {
        none if none.is_empty() => none,
        given => format!("::{given}"),
    };
    let passed = join((0..signature.inputs.len()).map(|at| format!("a{at}")), ", ");
    let called = format!("{path}{given}({passed})");
    let output = of_self.output(signature.output.as_ref());
    let is_generic = generics.iter().any(|it| !it.params.is_empty());
    let (keyword, body) = match (function.header.is_const, function.header.is_async) {
        (true, _) => ("const ", called),
        (_, true) if is_generic => ("async ", format!("{called}.await")),
        (_, true) => ("async ", format!("send({called}).await")),
        _ => ("", called),
    };
    format!("{keyword}fn f{list}({inputs}){output}{clause} {{ {body} }}")
}

/// A type of the release.
struct Own<'a> {
    syntax: Syntax<'a>,
    path: &'a str,
    generics: &'a Generics,
    /// The path with its parameters.
    ty: String,
}

impl<'a> Own<'a> {
    fn new(syntax: Syntax<'a>, path: &'a str, generics: &'a Generics) -> Self {
        Self {
            syntax,
            path,
            generics,
            ty: path.to_owned() + &arguments(generics, true),
        }
    }

    /// Returns a function with the parameters of the type.
    fn function(&self, inputs: &str, output: &str, body: &str) -> String {
        let syntax = Syntax {
            this: &self.ty,
            ..self.syntax
        };
        let Parameters { list, clause } = syntax.parameters(&[self.generics], &[]);
        format!("fn f{list}({inputs}){output}{clause} {{ {body} }}")
    }

    fn of_struct(&self, item: &Item, it: &Struct) -> Vec<String> {
        let (fields, is_tuple, is_complete) = match &it.kind {
            StructKind::Unit => (Vec::new(), true, true),
            StructKind::Tuple(fields) => (fields.clone(), true, !fields.contains(&None)),
            StructKind::Plain {
                fields,
                has_stripped_fields,
            } => (all(fields), false, !has_stripped_fields),
        };
        let can_build = is_complete && is_exhaustive(item);
        let mut checks = self.of_fields(self.path, &fields, is_tuple, can_build);
        checks.extend(self.of_impls(&it.impls));
        checks
    }

    fn of_enum(&self, item: &Item, it: &Enum) -> Vec<String> {
        let (mut checks, mut arms) = (Vec::new(), Vec::new());
        for item in items(self.syntax, &it.variants) {
            let ItemEnum::Variant(variant) = &item.inner else {
                continue;
            };
            let (fields, is_tuple) = match &variant.kind {
                VariantKind::Plain => (Vec::new(), true),
                VariantKind::Tuple(fields) => (fields.clone(), true),
                VariantKind::Struct { fields, .. } => (all(fields), false),
            };
            let path = format!("{}::{}", self.path, name(item));
            checks.extend(self.of_fields(&path, &fields, is_tuple, is_exhaustive(item)));
            arms.push(format!("{path} {{ .. }} => {{}}"));
        }
        if !is_exhaustive(item) || it.has_stripped_variants {
            arms.push("_ => {}".to_owned());
        }
        let body = format!("match it {{ {} }}", arms.join(" "));
        checks.push(self.function(&format!("it: {}", self.ty), "", &body));
        checks.extend(self.of_impls(&it.impls));
        checks
    }

    /// Builds a struct or variant from all its fields, or else reads each field.
    fn of_fields(
        &self,
        path: &str,
        fields: &[Option<Id>],
        is_tuple: bool,
        can_build: bool,
    ) -> Vec<String> {
        let syntax = Syntax {
            this: &self.ty,
            ..self.syntax
        };
        let ids: Vec<Id> = fields.iter().flatten().copied().collect();
        let fields = items(syntax, &ids).filter_map(|item| match &item.inner {
            ItemEnum::StructField(ty) => Some((name(item), syntax.ty(ty))),
            _ => None,
        });
        if !can_build {
            let read = |(name, ty)| {
                let body =
                    format!("if let {path} {{ {name}: a, .. }} = it {{ let _: &{ty} = a; }}");
                self.function(&format!("it: &{}", self.ty), "", &body)
            };
            return fields.map(read).collect();
        }
        let (mut inputs, mut values) = (Vec::new(), Vec::new());
        for (at, (name, ty)) in fields.enumerate() {
            let value = if is_tuple { &format!("a{at}") } else { name };
            inputs.push(format!("{value}: {ty}"));
            values.push(value.to_owned());
        }
        let body = match (is_tuple, values.join(", ")) {
            (true, none) if none.is_empty() => path.to_owned(),
            (true, values) => format!("{path}({values})"),
            (false, values) => format!("{path} {{ {values} }}"),
        };
        vec![self.function(&inputs.join(", "), &format!(" -> {}", self.ty), &body)]
    }

    fn of_impls(&self, impls: &[Id]) -> Vec<String> {
        let mut checks = Vec::new();
        let mut traits: BTreeMap<(Parameters, String), Vec<String>> = BTreeMap::new();
        for item in items(self.syntax, impls) {
            let ItemEnum::Impl(block) = &item.inner else {
                continue;
            };
            if block.blanket_impl.is_some() || block.is_negative {
                continue;
            }
            let this = self.syntax.ty(&block.for_);
            let syntax = Syntax {
                this: &this,
                ..self.syntax
            };
            let Some(bound) = bound(syntax, block) else {
                checks.extend(of_methods(syntax, block));
                continue;
            };
            // The conditions of `Send` and `Sync` lack those of the type itself.
            let own = block.is_synthetic.then_some(self.generics);
            let generics: Vec<_> = own.into_iter().chain([&block.generics]).collect();
            let parameters = syntax.parameters(&generics, &[]);
            traits.entry((parameters, this)).or_default().push(bound);
        }
        for ((Parameters { list, clause }, ty), mut bounds) in traits {
            bounds.sort();
            let bounds = bounds.join(" + ");
            checks.push(format!(
                "fn f{list}(it: {ty}) -> impl {bounds}{clause} {{ it }}"
            ));
        }
        checks
    }
}

/// Returns the trait that a block implements, with its associated types.
fn bound(syntax: Syntax<'_>, block: &Impl) -> Option<String> {
    let implemented = block.trait_.as_ref()?;
    let syntax = Syntax {
        elided: "'static",
        ..syntax
    };
    let name = syntax.library.paths[&implemented.id].path.last()?;
    if IGNORED_TRAITS.contains(&name.as_str()) {
        return None;
    }
    let types = items(syntax, &block.items).filter_map(|item| match &item.inner {
        ItemEnum::AssocType {
            type_: Some(ty), ..
        } => Some(format!("{} = {}", self::name(item), syntax.ty(ty))),
        _ => None,
    });
    Some(syntax.path(implemented, &types.collect::<Vec<_>>()))
}

/// Uses the public methods and constants of an `impl` block.
fn of_methods(syntax: Syntax<'_>, block: &Impl) -> Vec<String> {
    let public = items(syntax, &block.items).filter(|it| it.visibility == Visibility::Public);
    let checks = public.filter_map(|item| {
        let path = format!("<{}>::{}", syntax.this, name(item));
        match &item.inner {
            ItemEnum::Function(it) => Some(call(syntax, &path, it, Some(&block.generics))),
            ItemEnum::AssocConst { type_, .. } => {
                let Parameters { list, clause } = syntax.parameters(&[&block.generics], &[]);
                let ty = Syntax {
                    elided: "'static",
                    ..syntax
                }
                .ty(type_);
                Some(format!("const fn f{list}() -> {ty}{clause} {{ {path} }}"))
            }
            _ => None,
        }
    });
    checks.collect()
}

/// Calls each method of a trait, and implements it with the required ones.
fn of_trait(syntax: Syntax<'_>, path: &str, it: &Trait) -> Vec<String> {
    let (mut checks, mut required) = (Vec::new(), Vec::new());
    let mut has_types = false;
    for item in items(syntax, &it.items) {
        let name = name(item);
        if let ItemEnum::Function(method) = &item.inner {
            let any = Syntax {
                this: "X",
                ..syntax
            };
            let check = call(any, &format!("<X as {path}>::{name}"), method, None);
            checks.push(format!(
                "struct It<X>(X); impl<X: {path}> It<X> {{ {check} }}"
            ));
            required.extend((!method.has_body).then(|| delegate(syntax, path, name, method)));
        } else if let ItemEnum::AssocType { .. } = item.inner {
            has_types = true;
            required.push(format!("type {name} = X::{name};"));
        } else if let ItemEnum::AssocConst { type_, .. } = &item.inner {
            required.push(format!("const {name}: {} = X::{name};", syntax.ty(type_)));
        }
    }
    let (supertraits, required) = (syntax.bounds(&it.bounds), required.join(" "));
    checks.push(format!(
        "struct It<X>(X); impl<X: {path}> {path} for It<X> where Self: {supertraits} {{ {required} }}"
    ));
    if it.is_dyn_compatible && !has_types {
        checks.push(format!("fn f(_: &dyn {path}) {{}}"));
    }
    checks
}

/// Implements a method of a trait by that of the type `X`.
fn delegate(syntax: Syntax<'_>, path: &str, name: &str, method: &Function) -> String {
    let Parameters { list, clause } = syntax.parameters(&[&method.generics], &[]);
    let inputs = method.sig.inputs.iter().map(|(name, ty)| {
        let name = if name == "self" { "self" } else { "_" };
        format!("{name}: {}", syntax.ty(ty))
    });
    let (inputs, output) = (
        join(inputs, ", "),
        syntax.output(method.sig.output.as_ref()),
    );
    let keyword = if method.header.is_async { "async " } else { "" };
    // An opaque result needs a value of a certain type.
    let body = match output.contains("(impl ") {
        true => {
            let values = method.sig.inputs.iter().map(|_| "any()".to_owned());
            format!("<X as {path}>::{name}({})", join(values, ", "))
        }
        false => "any()".to_owned(),
    };
    format!("{keyword}fn {name}{list}({inputs}){output}{clause} {{ {body} }}")
}

/// Returns the items that are not hidden.
fn items<'a>(syntax: Syntax<'a>, ids: &[Id]) -> impl Iterator<Item = &'a Item> {
    let items = ids
        .iter()
        .filter_map(move |id| syntax.library.index.get(id));
    items.filter(|item| !is_hidden(item))
}

fn all(fields: &[Id]) -> Vec<Option<Id>> {
    fields.iter().copied().map(Some).collect()
}

fn name(item: &Item) -> &str {
    match item.name.as_deref().unwrap_or_default() {
        "type" => "r#type",
        name => name,
    }
}

fn is_exhaustive(item: &Item) -> bool {
    !item.attrs.contains(&Attribute::NonExhaustive)
}
