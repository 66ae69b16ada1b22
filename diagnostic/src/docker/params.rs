//! Request parameters, parsed as Go does: form values take precedence over the query.
//!
//! Parts that cannot be decoded are ignored. Names are case sensitive, and the first value of a name counts. Only this
//! module converts request text to names and values.

use std::str::FromStr;

use networkdb::NameError;

use super::failure::Failure;
use super::reply::Format;
use crate::http::percent::decode_part;
use crate::http::value;

/// Largest number of parameters in a request, so that a body of `&a&a&a` cannot exhaust memory.
const PARAMS_MAX: usize = 1_000;

/// The parameters of one request.
#[derive(Clone, Debug, Default)]
pub struct Params {
    /// Names and values.
    pairs: Vec<(Vec<u8>, Vec<u8>)>,
    format: Format,
}

/// A request has more than [`PARAMS_MAX`] parameters.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("more than {PARAMS_MAX} parameters")]
pub(crate) struct TooManyParams;

impl Params {
    /// Parses the parameters of a form and a query.
    pub(crate) fn parse(form: &[u8], query: &[u8]) -> Result<Self, TooManyParams> {
        let mut params = Self::default();
        let parts = [form, query]
            .into_iter()
            .flat_map(|text| text.split(|&byte| byte == b'&'));
        for pair in parts.filter_map(decode_part) {
            if params.pairs.len() == PARAMS_MAX {
                return Err(TooManyParams);
            }
            params.pairs.push(pair);
        }
        let json = params.get("json");
        params.format = Format {
            is_json: json.is_some(),
            is_pretty: json == Some(b"pretty"),
            is_raw: params.get("unsafe").is_some(),
        };
        Ok(params)
    }

    /// Returns the first value of a parameter.
    #[must_use]
    pub(crate) fn get(&self, name: &str) -> Option<&[u8]> {
        let mut pairs = self.pairs.iter();
        let (_, value) = pairs.find(|(other, _)| other == name.as_bytes())?;
        Some(value)
    }

    /// Replaces the first value of a parameter.
    pub(crate) fn set(&mut self, name: &str, value: &str) {
        let mut pairs = self.pairs.iter_mut();
        if let Some((_, first)) = pairs.find(|(other, _)| other == name.as_bytes()) {
            *first = value.into();
        }
    }

    /// Returns a parameter as text, or an empty text if it is absent.
    pub fn text(&self, name: &str) -> Result<&str, Failure> {
        str::from_utf8(self.get(name).unwrap_or_default())
            .map_err(|_| Failure::new(format!("parameter {name} is not UTF-8")))
    }

    /// Returns a parameter as the name of a network, table or key.
    pub fn name<T: FromStr<Err = NameError>>(&self, name: &str) -> Result<T, Failure> {
        let text = self.text(name)?;
        text.parse()
            .map_err(|error| Failure::new(format!("parameter {name}: {error}")))
    }

    /// Returns the parameter `value` as bytes: raw with `unsafe`, else decoded from base64.
    pub(crate) fn value(&self) -> Result<Vec<u8>, Failure> {
        let text = self.get("value").unwrap_or_default();
        if self.format.is_raw {
            return Ok(text.to_vec());
        }
        value::decode(text).map_err(|error| Failure::new(error.to_string()))
    }

    /// Returns the requested reply format.
    pub(crate) fn format(&self) -> Format {
        self.format
    }
}

#[cfg(test)]
mod tests {
    use networkdb::Key;
    use proptest::prelude::*;

    use super::*;

    fn query(query: &str) -> Params {
        Params::parse(b"", query.as_bytes()).unwrap()
    }

    #[test]
    fn escapes_and_plus_are_decoded() {
        let params = query("key=a%2Fb+c%2b&va%6cue=%c3%a9");
        assert_eq!(params.get("key").unwrap(), b"a/b c+");
        assert_eq!(params.get("value").unwrap(), "é".as_bytes());
    }

    #[test]
    fn first_value_counts_and_names_are_case_sensitive() {
        let params = query("key=1&key=2&KEY=3");
        assert_eq!(params.get("key").unwrap(), b"1");
        assert_eq!(params.get("KEY").unwrap(), b"3");
        assert_eq!(params.get("Key"), None);
    }

    #[test]
    fn form_goes_before_query() {
        let params = Params::parse(b"key=form", b"key=query&nid=n").unwrap();
        assert_eq!(params.get("key").unwrap(), b"form");
        assert_eq!(params.get("nid").unwrap(), b"n");
    }

    #[test]
    fn undecodable_parts_are_ignored() {
        let params = query("key=%zz&nid=a;b&%=c&tname=%4&&value=%&key=k");
        assert_eq!(params.get("key").unwrap(), b"k");
        assert_eq!(params.pairs.len(), 1);
    }

    #[test]
    fn empty_value_counts_as_present() {
        let params = query("nid=&unsafe&=x");
        assert_eq!(params.get("nid").unwrap(), b"");
        assert_eq!(params.get("unsafe").unwrap(), b"");
        assert_eq!(params.get("").unwrap(), b"x");
        assert_eq!(params.get("key"), None);
    }

    #[test]
    fn value_after_the_first_equals_sign_is_kept_whole() {
        assert_eq!(
            query("value=aGk=&x").value().unwrap(),
            b"hi",
            "the padding is part of the value"
        );
        assert_eq!(query("value=aGk=&unsafe").value().unwrap(), b"aGk=");
    }

    #[test]
    fn invalid_name_is_reported_with_its_parameter() {
        let refused = |text: &str| query(text).name::<Key>("key").unwrap_err().to_string();
        assert_eq!(refused("key="), "parameter key: key is empty");
        assert_eq!(refused("key=%ff"), "parameter key is not UTF-8");
        let long = format!("key={}", "x".repeat(256));
        assert_eq!(
            refused(&long),
            "parameter key: key is 256 bytes long, the limit is 255"
        );
        assert_eq!(query("key=%ff&value=%ff&unsafe").value().unwrap(), b"\xff");
    }

    #[test]
    fn format_depends_on_presence_and_on_the_word_pretty() {
        let format = |text| {
            let format = query(text).format();
            (format.is_json, format.is_pretty, format.is_raw)
        };
        assert_eq!(format(""), (false, false, false));
        assert_eq!(format("json"), (true, false, false));
        assert_eq!(format("json=&unsafe=false"), (true, false, true));
        assert_eq!(format("json=pretty"), (true, true, false));
        assert_eq!(format("json=1&json=pretty"), (true, false, false));
    }

    #[test]
    fn number_of_parameters_is_limited() {
        let many = "a&".repeat(PARAMS_MAX);
        assert!(Params::parse(b"", many.as_bytes()).is_ok());
        assert_eq!(
            Params::parse(b"one", many.as_bytes()).unwrap_err(),
            TooManyParams
        );
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_panic(form: Vec<u8>, query: Vec<u8>) {
            if let Ok(params) = Params::parse(&form, &query) {
                for name in ["", "nid", "key", "value"] {
                    drop((params.text(name), params.name::<Key>(name), params.value()));
                }
            }
        }

        #[test]
        fn escaped_bytes_round_trip(name: Vec<u8>, value: Vec<u8>) {
            let escaped = |bytes: &[u8]| bytes.iter().map(|byte| format!("%{byte:02x}")).collect::<String>();
            let text = format!("x&{}={}", escaped(&name), escaped(&value));
            let params = Params::parse(b"", text.as_bytes()).unwrap();
            prop_assert_eq!(&params.pairs[1], &(name, value));
        }
    }
}
