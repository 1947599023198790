//! The field `model` of a request, in JSON or in a form with files.

use std::ops::Range;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

#[derive(Deserialize)]
struct Body<'b> {
    #[serde(borrow)]
    model: Option<&'b RawValue>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Model {
    pub(crate) name: String,
    at: Range<usize>,
    is_json: bool,
}

fn find(bytes: &[u8], wanted: &[u8], from: usize) -> Option<usize> {
    let at = bytes
        .get(from..)?
        .windows(wanted.len())
        .position(|some| some == wanted)?;
    Some(from + at)
}

impl Model {
    /// `None` if the body names none. curl calls JSON a form unless it is told, so whatever has no parts is taken for JSON.
    pub(crate) fn of(body: &[u8], has_parts: bool) -> Result<Option<Self>, String> {
        if has_parts || body.is_empty() {
            return Ok(Self::of_form(body));
        }
        let parsed: Body<'_> = serde_json::from_slice(body)
            .map_err(|error| format!("the body is no JSON object: {error}"))?;
        let Some(raw) = parsed.model.map(RawValue::get) else {
            return Ok(None);
        };
        let from = raw.as_ptr().addr() - body.as_ptr().addr();
        Ok(Some(Self {
            name: serde_json::from_str(raw).map_err(|_| "`model` is not a string".to_owned())?,
            at: from..from + raw.len(),
            is_json: true,
        }))
    }

    fn of_form(body: &[u8]) -> Option<Self> {
        let field =
            find(body, b"; name=\"model\"", 0).or_else(|| find(body, b"; name=model\r\n", 0))?;
        let from = find(body, b"\r\n\r\n", field)? + 4;
        let at = from..find(body, b"\r\n", from)?;
        Some(Self {
            name: String::from_utf8(body[at.clone()].to_vec()).ok()?,
            at,
            is_json: false,
        })
    }

    /// The body with another name in its place, and every other byte as it was.
    pub(crate) fn renamed(&self, body: &[u8], name: &str) -> Bytes {
        let name = match self.is_json {
            true => serde_json::Value::from(name).to_string(),
            false => name.replace(['\r', '\n'], ""),
        };
        [
            &body[..self.at.start],
            name.as_bytes(),
            &body[self.at.end..],
        ]
        .concat()
        .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_outermost_model_is_read_and_replaced() {
        let body = br#"{"tools": [{"model": "x"}], "n": 1.50, "model" : "ada\/chat"}"#;
        let model = Model::of(body, false).unwrap().unwrap();
        assert_eq!(model.name, "ada/chat");
        assert_eq!(
            model.renamed(body, "a\"b"),
            r#"{"tools": [{"model": "x"}], "n": 1.50, "model" : "a\"b"}"#
        );
        assert_eq!(Model::of(br#"{"input": "model"}"#, false), Ok(None));
        assert!(
            Model::of(br#"{"model": 7}"#, false).is_err() && Model::of(b"model=x", false).is_err()
        );
        let form = b"--b\r\nContent-Disposition: form-data; name=\"file\"; filename=\"model\"\r\n\r\n\xff\r\n--b\r\nContent-Disposition: form-data; name=\"model\"\r\n\r\nears\r\n--b--\r\n";
        let model = Model::of(form, true).unwrap().unwrap();
        assert_eq!(model.name, "ears");
        assert!(
            model
                .renamed(form, "whisper")
                .ends_with(b"\r\n\r\nwhisper\r\n--b--\r\n")
        );
    }
}
