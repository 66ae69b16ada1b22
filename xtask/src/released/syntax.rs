//! Prints types and generics of rustdoc as Rust.

use rustdoc_types::{
    AssocItemConstraint, AssocItemConstraintKind, Crate, GenericArg, GenericArgs, GenericBound,
    GenericParamDef, GenericParamDefKind, Generics, Path, PreciseCapturingArg, Term,
    TraitBoundModifier, Type, WherePredicate,
};

use super::paths::Paths;

/// Context in which types are printed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Syntax<'a> {
    pub(super) library: &'a Crate,
    pub(super) paths: &'a Paths<'a>,
    /// Replaces `Self`.
    pub(super) this: &'a str,
    /// Replaces elided lifetimes.
    pub(super) elided: &'a str,
}

/// Generics of a function, in the two places where they stand.
#[derive(Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Parameters {
    /// For example `<'a, T>`.
    pub(super) list: String,
    /// For example ` where T: Clone`.
    pub(super) clause: String,
}

impl Syntax<'_> {
    pub(super) fn ty(self, ty: &Type) -> String {
        match ty {
            Type::ResolvedPath(path) => self.path(path, &[]),
            Type::Generic(name) if name == "Self" => self.this.to_owned(),
            Type::Primitive(name) if name == "never" => "!".to_owned(),
            Type::Generic(name) | Type::Primitive(name) => name.clone(),
            Type::Tuple(types) if types.len() == 1 => format!("({},)", self.types(types)),
            Type::Tuple(types) => format!("({})", self.types(types)),
            Type::Slice(ty) => format!("[{}]", self.ty(ty)),
            Type::Array { type_, len } => format!("[{}; {len}]", self.ty(type_)),
            Type::ImplTrait(bounds) => format!("(impl {})", self.bounds(bounds)),
            Type::DynTrait(object) => {
                let traits = object.traits.iter();
                let traits =
                    traits.map(|it| binder(&it.generic_params) + &self.path(&it.trait_, &[]));
                let lifetime = object.lifetime.iter().map(|it| self.lifetime(it));
                format!("(dyn {})", join(traits.chain(lifetime), " + "))
            }
            Type::BorrowedRef {
                lifetime,
                is_mutable,
                type_,
            } => {
                let lifetime = self.lifetime(lifetime.as_deref().unwrap_or("'_"));
                let mutable = if *is_mutable { "mut " } else { "" };
                format!("&{lifetime} {mutable}{}", self.ty(type_)).replace("&'_ ", "&")
            }
            Type::FunctionPointer(function) => {
                let inputs = function.sig.inputs.iter().map(|(_, ty)| ty);
                let call = self.call(inputs, function.sig.output.as_ref());
                format!("{}fn{call}", binder(&function.generic_params))
            }
            Type::QualifiedPath {
                name,
                self_type,
                trait_,
                ..
            } => {
                let of = trait_
                    .iter()
                    .map(|it| format!(" as {}", self.path(it, &[])));
                format!("<{}{}>::{name}", self.ty(self_type), join(of, ""))
            }
            Type::Infer | Type::Pat { .. } | Type::RawPointer { .. } => {
                format!("compile_error!({:?})", format!("cannot print {ty:?}"))
            }
        }
    }

    fn types<'t>(self, types: impl IntoIterator<Item = &'t Type>) -> String {
        join(types.into_iter().map(|ty| self.ty(ty)), ", ")
    }

    /// Prints the result of a function, with its arrow.
    pub(super) fn output(self, output: Option<&Type>) -> String {
        output.map_or_else(String::new, |ty| format!(" -> {}", self.ty(ty)))
    }

    /// Prints the signature in `Fn(A) -> B`, which has elided lifetimes of its own.
    fn call<'t>(self, inputs: impl IntoIterator<Item = &'t Type>, output: Option<&Type>) -> String {
        let inner = Syntax {
            elided: "'_",
            ..self
        };
        format!("({}){}", inner.types(inputs), inner.output(output))
    }

    fn lifetime(self, name: &str) -> String {
        if name == "'_" { self.elided } else { name }.to_owned()
    }

    /// Prints a path with its arguments, followed by `more`.
    pub(super) fn path(self, path: &Path, more: &[String]) -> String {
        let name = self.paths.of(self.library, path.id);
        let mut list = Vec::new();
        match path.args.as_deref() {
            Some(GenericArgs::Parenthesized { inputs, output }) => {
                return name + &self.call(inputs, output.as_ref());
            }
            Some(GenericArgs::AngleBracketed { args, constraints }) => {
                list.extend(args.iter().map(|arg| self.argument(arg)));
                list.extend(constraints.iter().map(|it| self.constraint(it)));
            }
            Some(GenericArgs::ReturnTypeNotation) | None => {}
        }
        list.extend_from_slice(more);
        name + &angled(list)
    }

    fn argument(self, argument: &GenericArg) -> String {
        match argument {
            GenericArg::Lifetime(name) => self.lifetime(name),
            GenericArg::Type(ty) => self.ty(ty),
            GenericArg::Const(constant) => constant.expr.clone(),
            GenericArg::Infer => "_".to_owned(),
        }
    }

    fn constraint(self, constraint: &AssocItemConstraint) -> String {
        let value = match &constraint.binding {
            AssocItemConstraintKind::Equality(Term::Type(ty)) => format!(" = {}", self.ty(ty)),
            AssocItemConstraintKind::Equality(Term::Constant(it)) => format!(" = {}", it.expr),
            AssocItemConstraintKind::Constraint(bounds) => format!(": {}", self.bounds(bounds)),
        };
        constraint.name.clone() + &value
    }

    pub(super) fn bounds(self, bounds: &[GenericBound]) -> String {
        let bound = |bound: &GenericBound| match bound {
            GenericBound::TraitBound {
                trait_,
                generic_params,
                modifier,
            } => {
                let is_maybe = *modifier == TraitBoundModifier::Maybe;
                let maybe = if is_maybe { "?" } else { "" };
                binder(generic_params) + maybe + &self.path(trait_, &[])
            }
            GenericBound::Outlives(name) => self.lifetime(name),
            GenericBound::Use(captured) => {
                let names = captured.iter().map(|it| match it {
                    PreciseCapturingArg::Lifetime(name) => self.lifetime(name),
                    PreciseCapturingArg::Param(name) => name.clone(),
                });
                format!("use<{}>", join(names, ", "))
            }
        };
        join(bounds.iter().map(bound), " + ")
    }

    /// Merges generics, for example those of an `impl` block and of a method in it. `lifetimes` are added.
    pub(super) fn parameters(self, all: &[&Generics], lifetimes: &[&str]) -> Parameters {
        let mut first: Vec<String> = lifetimes.iter().map(ToString::to_string).collect();
        let (mut second, mut clauses) = (Vec::new(), Vec::new());
        for param in all.iter().flat_map(|generics| &generics.params) {
            let name = &param.name;
            let (list, declared, bounds) = match &param.kind {
                GenericParamDefKind::Type { is_synthetic, .. } if *is_synthetic => continue,
                GenericParamDefKind::Lifetime { outlives } => {
                    (&mut first, name.clone(), outlives.join(" + "))
                }
                GenericParamDefKind::Type { bounds, .. } => {
                    (&mut second, name.clone(), self.bounds(bounds))
                }
                GenericParamDefKind::Const { type_, .. } => {
                    let declared = format!("const {name}: {}", self.ty(type_));
                    (&mut second, declared, String::new())
                }
            };
            if !list.contains(&declared) {
                list.push(declared);
            }
            clauses.extend((!bounds.is_empty()).then(|| format!("{name}: {bounds}")));
        }
        let predicates = all.iter().flat_map(|generics| &generics.where_predicates);
        clauses.extend(predicates.filter_map(|it| self.predicate(it)));
        first.extend(second);
        let keyword = if clauses.is_empty() { "" } else { " where " };
        Parameters {
            list: angled(first),
            clause: keyword.to_owned() + &clauses.join(", "),
        }
    }

    fn predicate(self, predicate: &WherePredicate) -> Option<String> {
        match predicate {
            WherePredicate::BoundPredicate {
                type_,
                bounds,
                generic_params,
            } => {
                let (binder, ty) = (binder(generic_params), self.ty(type_));
                Some(format!("{binder}{ty}: {}", self.bounds(bounds)))
            }
            WherePredicate::LifetimePredicate { lifetime, outlives } => {
                Some(format!("{lifetime}: {}", outlives.join(" + ")))
            }
            WherePredicate::EqPredicate { .. } => None,
        }
    }
}

/// Returns the names of the parameters that a caller can give, as in `<'a, T>`.
pub(super) fn arguments(generics: &Generics, with_lifetimes: bool) -> String {
    let is_given = |param: &&GenericParamDef| match param.kind {
        GenericParamDefKind::Lifetime { .. } => with_lifetimes,
        GenericParamDefKind::Type { is_synthetic, .. } => !is_synthetic,
        GenericParamDefKind::Const { .. } => true,
    };
    let given = generics.params.iter().filter(is_given);
    angled(given.map(|param| param.name.clone()).collect())
}

pub(super) fn join(parts: impl IntoIterator<Item = String>, separator: &str) -> String {
    parts.into_iter().collect::<Vec<_>>().join(separator)
}

fn angled(list: Vec<String>) -> String {
    match list.is_empty() {
        true => String::new(),
        false => format!("<{}>", join(list, ", ")),
    }
}

/// Prints `for<'a> `.
fn binder(lifetimes: &[GenericParamDef]) -> String {
    match angled(lifetimes.iter().map(|it| it.name.clone()).collect()) {
        list if list.is_empty() => list,
        list => format!("for{list} "),
    }
}
