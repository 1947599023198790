//! What the body of a successful response shows as it passes: its first token, an error within it, its id, and its tokens.
//!
//! The body is never changed or held back. Formats: OpenAI's chat, completions and Responses API, Anthropic's messages, and Ollama's.

use std::sync::LazyLock;

use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderMap};
use memchr::memmem;
use serde_json::Value;

use crate::affinity::is_id;

/// Bytes that are kept of a body's end, which is more than a statement of usage or an error has.
const TAIL_BYTES: usize = 2_048;
/// Bytes of a body's start that may have its id.
const HEAD_BYTES: usize = 512;
/// An event of more bytes is taken for the first token. Opening events repeat the request's instructions and tools.
const MOST_EVENT_BYTES: usize = 256 << 10;
/// Events that servers send before they have generated anything.
const OPENING: [&str; 8] = [
    "response.created",
    "response.queued",
    "response.in_progress",
    "response.output_item.added",
    "response.content_part.added",
    "message_start",
    "content_block_start",
    "ping",
];
/// Fields whose value a later request may name in its path or query.
const ID_FIELDS: [&[u8]; 7] = [
    b"\"id",
    b"\"event_id",
    b"\"task_id",
    b"\"job_id",
    b"\"prompt_id",
    b"\"request_id",
    b"\"session_id",
];
/// Fields with the tokens of the prompt, and of the output.
const INPUT_FIELDS: [&[u8]; 3] = [
    b"\"prompt_tokens\"",
    b"\"input_tokens\"",
    b"\"prompt_eval_count\"",
];
const OUTPUT_FIELDS: [&[u8]; 3] = [
    b"\"completion_tokens\"",
    b"\"output_tokens\"",
    b"\"eval_count\"",
];
/// How a stream reports an error after its status was 200.
const ERRORS: [&[u8]; 5] = [
    b"data: {\"error\"",
    b"data:{\"error\"",
    b"event: error",
    b"\nerror: {",
    b"event: response.failed",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    /// Server-sent events.
    Events,
    /// A JSON value on each line.
    Lines,
    Json,
    Other,
}

/// What a whole body has shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    /// Of the prompt and of the output.
    pub(crate) tokens: Option<(u64, u64)>,
    /// The stream has ended in an error; `Some(true)` if that is the client's mistake.
    pub(crate) error: Option<bool>,
    /// The last event of a stream has passed.
    pub(crate) is_done: bool,
}

pub(crate) struct Reply {
    format: Format,
    has_begun: bool,
    /// Before the first token of a stream, the line that is not complete yet.
    line: Vec<u8>,
    tail: Vec<u8>,
    /// Of the prompt and of the output, as stated before the tail.
    tokens: [Option<u64>; 2],
}

/// The value that follows a field's name.
fn value_after(rest: &[u8]) -> Option<&[u8]> {
    Some(
        rest.trim_ascii_start()
            .strip_prefix(b":")?
            .trim_ascii_start(),
    )
}

/// The last number that one of these fields has. Within a JSON string, their quotes would be escaped.
fn last_number(text: &[u8], fields: &[&[u8]]) -> Option<u64> {
    fields.iter().find_map(|field| {
        let value = value_after(&text[memmem::rfind(text, field)? + field.len()..])?;
        let digits = value
            .iter()
            .take_while(|byte| byte.is_ascii_digit())
            .count();
        str::from_utf8(&value[..digits]).ok()?.parse().ok()
    })
}

/// The ids at the start of a body. Those of completions are left out, since no request refers to one.
pub(crate) fn ids(data: &[u8]) -> impl Iterator<Item = &[u8]> {
    let head = &data[..data.len().min(HEAD_BYTES)];
    memchr::memchr_iter(b'"', head).filter_map(move |at| {
        ID_FIELDS.iter().find(|field| head[..at].ends_with(field))?;
        let value = value_after(&head[at + 1..])?.strip_prefix(b"\"")?;
        let id = &value[..memchr::memchr(b'"', value)?];
        (is_id(id) && !id.starts_with(b"chatcmpl") && !id.starts_with(b"cmpl")).then_some(id)
    })
}

/// The session in the URL with which an MCP server opens its stream of events.
pub(crate) fn mcp_session(data: &[u8]) -> Option<&[u8]> {
    let url = data.strip_prefix(b"event: endpoint")?.trim_ascii_start();
    let line = url.split(|byte| b"\r\n".contains(byte)).next()?;
    line.rsplit(|byte| *byte == b'=')
        .next()
        .filter(|id| is_id(id))
}

/// True for a chunk of a chat completion that only names the role.
fn is_role_only(event: &Value) -> bool {
    let is_empty = |value: &Value| {
        value.is_null() || value == "" || value.as_array().is_some_and(Vec::is_empty)
    };
    let says_nothing = |choice: &Value| {
        let delta = choice["delta"].as_object();
        choice["finish_reason"].is_null()
            && delta.is_some_and(|delta| {
                delta
                    .iter()
                    .all(|(name, value)| name == "role" || is_empty(value))
            })
    };
    (event["choices"].as_array()).is_some_and(|choices| choices.iter().all(says_nothing))
}

impl Reply {
    pub(crate) fn new(headers: &HeaderMap) -> Self {
        let kind = headers
            .get(CONTENT_TYPE)
            .map_or(&[][..], |kind| kind.as_bytes());
        let format = match kind {
            _ if headers.contains_key(CONTENT_ENCODING) => Format::Other,
            _ if kind.starts_with(b"text/event-stream") => Format::Events,
            _ if kind.starts_with(b"application/x-ndjson") => Format::Lines,
            _ if kind.starts_with(b"application/json") => Format::Json,
            _ => Format::Other,
        };
        Self {
            format,
            has_begun: false,
            line: Vec::new(),
            tail: Vec::new(),
            tokens: [None; 2],
        }
    }

    pub(crate) fn is_stream(&self) -> bool {
        matches!(self.format, Format::Events | Format::Lines)
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// True while the next data may have the response's id.
    pub(crate) fn may_have_id(&self) -> bool {
        !self.has_begun && self.format != Format::Other
    }

    /// Takes the next data. True if it has the first token, or is the first of a body without events.
    pub(crate) fn take(&mut self, data: &[u8]) -> bool {
        if self.format != Format::Other {
            for piece in data.chunks(TAIL_BYTES) {
                if self.tail.len() + piece.len() > 2 * TAIL_BYTES {
                    self.tokens = self.stated_tokens();
                    self.tail.drain(..self.tail.len() - TAIL_BYTES);
                }
                self.tail.extend_from_slice(piece);
            }
        }
        let begins = !self.has_begun && (self.format != Format::Events || self.has_token(data));
        if begins {
            (self.has_begun, self.line) = (true, Vec::new());
        }
        begins
    }

    fn has_token(&mut self, data: &[u8]) -> bool {
        for piece in data.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(piece);
            if !piece.ends_with(b"\n") {
                break;
            }
            let line = std::mem::take(&mut self.line);
            let Some(event) = line.strip_prefix(b"data:") else {
                continue;
            };
            let event: Value = serde_json::from_slice(event).unwrap_or_default();
            let is_opening = event["type"]
                .as_str()
                .is_some_and(|kind| OPENING.contains(&kind));
            if !is_opening && !is_role_only(&event) {
                return true;
            }
        }
        self.line.len() > MOST_EVENT_BYTES
    }

    /// The newest counts so far. Those outside a statement of usage, as of a tokenizer's endpoint, are no work that was done.
    fn stated_tokens(&self) -> [Option<u64>; 2] {
        static STARTS: LazyLock<[memmem::Finder<'_>; 2]> =
            LazyLock::new(|| ["\"usage\"", "\"prompt_eval_count\""].map(memmem::Finder::new));
        let Some(from) = STARTS.iter().find_map(|start| start.find(&self.tail)) else {
            return self.tokens;
        };
        let [input, output] =
            [INPUT_FIELDS, OUTPUT_FIELDS].map(|fields| last_number(&self.tail[from..], &fields));
        [input.or(self.tokens[0]), output.or(self.tokens[1])]
    }

    pub(crate) fn summary(&self) -> Summary {
        let tail = &self.tail[..];
        if tail.is_empty() {
            return Summary::default();
        }
        let [input, output] = self.stated_tokens();
        let error = (ERRORS.iter().filter(|_| self.format == Format::Events))
            .find_map(|sign| memmem::find(tail, sign));
        let is_invalid = |at: usize| {
            last_number(&tail[at..], &[b"\"code\""]).is_some_and(|code| (400..500).contains(&code))
                || memmem::find(&tail[at..], b"invalid_request").is_some()
        };
        Summary {
            // Embeddings generate nothing.
            tokens: input.map(|input| (input, output.unwrap_or(0))),
            error: error.map(is_invalid),
            is_done: tail.trim_ascii_end().ends_with(b"[DONE]"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many bytes it takes until the first token, when they come one by one, and the summary.
    fn read(kind: &'static str, body: &str) -> (Option<usize>, Summary) {
        let mut reply = Reply::new(&HeaderMap::from_iter([(
            CONTENT_TYPE,
            kind.parse().unwrap(),
        )]));
        let firsts = Vec::from_iter(body.bytes().map(|byte| reply.take(&[byte])));
        (
            firsts.iter().position(|is_first| *is_first),
            reply.summary(),
        )
    }

    #[test]
    fn opening_events_and_comments_are_not_the_first_token() {
        for opening in [
            ": keep-alive\n\n",
            "event: response.created\r\ndata: {\"type\":\"response.created\"}\r\n\r\n",
            "data: {\"choices\":[{\"delta\":{\"role\":\"assistant\",\"content\":\"\"},\"finish_reason\":null}]}\n\n",
        ] {
            assert_eq!(read("text/event-stream", opening).0, None, "{opening}");
            for token in [
                "data: {\"choices\":[{\"delta\":{\"reasoning\":\"x\"}}]}\n",
                "data: plain\n",
            ] {
                let body = format!("{opening}{token}\ndata: [DONE]\n\n");
                let first = read("text/event-stream; charset=utf-8", &body).0;
                assert_eq!(first, Some(opening.len() + token.len() - 1), "{body}");
            }
        }
        assert_eq!(read("application/json", "{}").0, Some(0));
    }

    #[test]
    fn tokens_are_counted_only_as_the_server_states_them() {
        let long = "data: {\"choices\":[{\"text\":\"\\\"prompt_tokens\\\": 9\"}]}\n\n".repeat(200);
        let start = "data: {\"type\":\"message_start\",\"message\":{\"usage\":{\"input_tokens\":7,\"output_tokens\":1}}}\n\n";
        for (body, tokens) in [
            (long.clone(), None),
            (
                format!(
                    "{long}data: {{\"usage\":{{\"prompt_tokens\": 12,\"completion_tokens\":34}}}}\n\n"
                ),
                Some((12, 34)),
            ),
            (
                format!("{start}{long}data: {{\"usage\":{{\"output_tokens\":5}}}}\n\n"),
                Some((7, 5)),
            ),
        ] {
            assert_eq!(read("text/event-stream", &body).1.tokens, tokens);
        }
        let embedding = r#"{"data":[],"usage":{"prompt_tokens":3,"total_tokens":3}}"#;
        assert_eq!(read("application/json", embedding).1.tokens, Some((3, 0)));
        let early = format!(
            r#"{{"usage":{{"prompt_tokens":3}},"ids":{:?}}}"#,
            [1; 9_000]
        );
        assert_eq!(read("application/json", &early).1.tokens, Some((3, 0)));
        assert_eq!(
            read("application/json", r#"{"input_tokens":3}"#).1.tokens,
            None
        );
    }

    #[test]
    fn an_error_within_a_stream_is_the_servers_unless_its_code_says_otherwise() {
        for (code, is_invalid) in [(500, false), (400, true)] {
            let body = format!(
                "data: {{\"error\": {{\"message\": \"no\", \"code\": {code}}}}}\n\ndata: [DONE]\n\n"
            );
            assert_eq!(read("text/event-stream", &body).1.error, Some(is_invalid));
        }
    }

    #[test]
    fn ids_are_found_by_the_names_of_their_fields() {
        let body = br#"{"id":"chatcmpl-12345678","model_id":"llama-3-8b","response":{"id": "resp_1234"},"event_id":"0a1b2c3d4e"}"#;
        assert_eq!(
            Vec::from_iter(ids(body)),
            [&b"resp_1234"[..], b"0a1b2c3d4e"]
        );
        let opening = b"event: endpoint\r\ndata: /messages/?session_id=0a1b2c3d4e\r\n\r\n";
        assert_eq!(mcp_session(opening), Some(&b"0a1b2c3d4e"[..]));
    }
}
