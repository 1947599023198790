//! The subset of CEL that device selectors commonly use. Anything else is an error when it is parsed.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use regex::Regex;
use serde::Serialize;

use super::amounts::quantity;

/// Bounds the recursion of parsing and evaluating.
const MAX_TOKENS: usize = 512;
const MAX_DEPTH: usize = 16;
/// Binary operators, from the lowest precedence.
const LEVELS: [&[&str]; 3] = [&["||"], &["&&"], &["==", "!=", "<=", ">=", "<", ">", "in"]];
const METHODS: [&str; 6] = [
    "startsWith",
    "endsWith",
    "contains",
    "compareTo",
    "isGreaterThan",
    "isLessThan",
];

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scalar {
    Bool(bool),
    Int(i64),
    Text(String),
    /// In thousandths.
    Quantity(u64),
    Version(String),
}

/// What a selector can see of a device, by path: `driver`, `attributes/DOMAIN/NAME` and `capacity/DOMAIN/NAME`.
pub(crate) type Facts = BTreeMap<String, Scalar>;

#[derive(Clone)]
enum Expr {
    Constant(Scalar),
    Path(Vec<String>),
    Has(String),
    List(Vec<Expr>),
    Matches(Box<Expr>, Regex),
    Unary(&'static str, Box<Expr>),
    Binary(&'static str, Box<[Expr; 2]>),
}

/// A parsed selector.
#[derive(Clone, Serialize)]
pub(crate) struct Filter {
    source: String,
    #[serde(skip)]
    expr: Expr,
}

fn tokens(mut rest: &str) -> Result<Vec<&str>, &str> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let mut tokens = Vec::new();
    loop {
        rest = rest.trim_start();
        let length = match rest.chars().next() {
            None => return Ok(tokens),
            Some(quote @ ('"' | '\'')) => rest[1..].find(quote).ok_or(rest)? + 2,
            Some(c) if is_word(c) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
            Some(c) => (LEVELS.into_iter().flatten())
                .find(|operator| rest.starts_with(**operator))
                .map_or(c.len_utf8(), |operator| operator.len()),
        };
        tokens.push(&rest[..length]);
        rest = &rest[length..];
    }
}

/// Its methods return `None` with `at` just behind the offending token.
struct Parser<'s> {
    tokens: Vec<&'s str>,
    at: usize,
    depth: usize,
}

impl<'s> Parser<'s> {
    fn next(&mut self) -> Option<&'s str> {
        self.at += 1;
        self.tokens.get(self.at - 1).copied()
    }

    fn eat(&mut self, token: &str) -> bool {
        let is_next = self.tokens.get(self.at) == Some(&token);
        self.at += usize::from(is_next);
        is_next
    }

    fn expect(&mut self, token: &str) -> Option<()> {
        (self.next()? == token).then_some(())
    }

    /// An expression and the bracket that closes it.
    fn until(&mut self, close: &str) -> Option<Expr> {
        let expr = self.binary(0)?;
        self.expect(close).map(|()| expr)
    }

    fn text_until(&mut self, close: &str) -> Option<String> {
        match self.until(close)? {
            Expr::Constant(Scalar::Text(text)) => Some(text),
            _ => None,
        }
    }

    fn binary(&mut self, level: usize) -> Option<Expr> {
        let Some(operators) = LEVELS.get(level) else {
            self.depth += 1;
            let expr = (self.depth <= MAX_DEPTH).then(|| self.member())?;
            self.depth -= 1;
            return expr;
        };
        let mut left = self.binary(level + 1)?;
        while let Some(operator) = operators.iter().find(|operator| self.eat(operator)) {
            left = match (*operator, left, self.binary(level + 1)?) {
                ("in", Expr::Constant(Scalar::Text(name)), Expr::Path(path)) if path.len() == 2 => {
                    Expr::Has(format!("{}/{name}", path.join("/")))
                }
                ("in", _, right) if !matches!(right, Expr::List(_)) => return None,
                (_, left, right) => Expr::Binary(operator, [left, right].into()),
            };
        }
        Some(left)
    }

    fn member(&mut self) -> Option<Expr> {
        let mut expr = self.primary()?;
        loop {
            let name = match () {
                () if self.eat("[") => self.text_until("]")?,
                () if self.eat(".") => self.next().filter(|name| *name != "?")?.to_owned(),
                () => return Some(expr),
            };
            match &mut expr {
                _ if self.eat("(") => expr = self.method(expr, &name)?,
                Expr::Path(path)
                    if !path.is_empty()
                        || ["driver", "attributes", "capacity"].contains(&&*name) =>
                {
                    path.push(name)
                }
                _ => return None,
            }
        }
    }

    fn method(&mut self, target: Expr, name: &str) -> Option<Expr> {
        if name == "matches" {
            Some(Expr::Matches(
                target.into(),
                Regex::new(&self.text_until(")")?).ok()?,
            ))
        } else if let Some(name) = ["lowerAscii", "upperAscii"]
            .into_iter()
            .find(|known| *known == name)
        {
            self.expect(")").map(|()| Expr::Unary(name, target.into()))
        } else if let Some(name) = METHODS.into_iter().find(|known| *known == name) {
            Some(Expr::Binary(name, [target, self.until(")")?].into()))
        } else {
            self.at -= 1;
            None
        }
    }

    fn primary(&mut self) -> Option<Expr> {
        Some(match self.next()? {
            "(" => self.until(")")?,
            "!" => Expr::Unary("!", self.binary(LEVELS.len())?.into()),
            "-" => Expr::Constant(Scalar::Int(-self.next()?.parse::<i64>().ok()?)),
            "[" => {
                let mut items = vec![self.binary(0)?];
                while self.eat(",") {
                    items.push(self.binary(0)?);
                }
                self.expect("]").map(|()| Expr::List(items))?
            }
            "device" => Expr::Path(Vec::new()),
            "has" if self.eat("(") => match self.until(")")? {
                Expr::Path(path) if path.len() == 3 => Expr::Has(path.join("/")),
                _ => return None,
            },
            "quantity" if self.eat("(") => {
                Expr::Constant(Scalar::Quantity(quantity(&self.text_until(")")?, 3)?))
            }
            word @ ("true" | "false") => Expr::Constant(Scalar::Bool(word == "true")),
            text if text.starts_with(['"', '\'']) && !text.contains('\\') => {
                Expr::Constant(Scalar::Text(text[1..text.len() - 1].into()))
            }
            number => Expr::Constant(Scalar::Int(number.parse().ok()?)),
        })
    }
}

fn apply(operator: &str, left: &Scalar, right: &Scalar) -> Option<Scalar> {
    let is_comparable = std::mem::discriminant(left) == std::mem::discriminant(right)
        && !matches!(left, Scalar::Version(_));
    let order = is_comparable.then(|| left.cmp(right));
    Some(Scalar::Bool(match (operator, left, right) {
        ("==", ..) => left == right,
        ("!=", ..) => left != right,
        ("<" | "isLessThan", ..) => order? == Ordering::Less,
        (">" | "isGreaterThan", ..) => order? == Ordering::Greater,
        ("<=", ..) => order? != Ordering::Greater,
        (">=", ..) => order? != Ordering::Less,
        ("compareTo", ..) => return Some(Scalar::Int(order? as i64)),
        ("startsWith", Scalar::Text(text), Scalar::Text(part)) => text.starts_with(part),
        ("endsWith", Scalar::Text(text), Scalar::Text(part)) => text.ends_with(part),
        ("contains", Scalar::Text(text), Scalar::Text(part)) => text.contains(part),
        _ => return None,
    }))
}

impl Expr {
    /// `None` for an error, such as a missing attribute.
    fn value(&self, facts: &Facts) -> Option<Scalar> {
        Some(match self {
            Self::Constant(value) => value.clone(),
            Self::Path(path) => facts.get(&path.join("/"))?.clone(),
            Self::Has(path) => Scalar::Bool(facts.contains_key(path)),
            Self::List(_) => return None,
            Self::Matches(target, pattern) => match target.value(facts)? {
                Scalar::Text(text) => Scalar::Bool(pattern.is_match(&text)),
                _ => return None,
            },
            Self::Unary(operator, target) => match (*operator, target.value(facts)?) {
                ("!", Scalar::Bool(holds)) => Scalar::Bool(!holds),
                ("lowerAscii", Scalar::Text(text)) => Scalar::Text(text.to_ascii_lowercase()),
                ("upperAscii", Scalar::Text(text)) => Scalar::Text(text.to_ascii_uppercase()),
                _ => return None,
            },
            Self::Binary(operator, sides) => match (*operator, sides[0].value(facts), &sides[1]) {
                // Either side decides, even if the other is an error.
                ("&&" | "||", left, right) => {
                    let decisive = Some(Scalar::Bool(*operator == "||"));
                    if left == decisive {
                        return left;
                    }
                    let right = right.value(facts);
                    (right == decisive || right == left).then_some(right)??
                }
                ("in", left @ Some(_), Self::List(items)) => {
                    Scalar::Bool(items.iter().any(|item| item.value(facts) == left))
                }
                (_, left, right) => apply(operator, &left?, &right.value(facts)?)?,
            },
        })
    }
}

impl Filter {
    /// The error names what is not supported, and what is.
    pub(super) fn parse(source: &str) -> Result<Self, String> {
        let unsupported = |token: &str| {
            format!(
                "a CEL selector that Berth cannot evaluate at `{token:.40}`: use comparisons, &&, ||, !, in, has, quantity, matches, lowerAscii, {}",
                METHODS.join(", ")
            )
        };
        let tokens = tokens(source).map_err(unsupported)?;
        if tokens.len() > MAX_TOKENS {
            return Err(format!(
                "a CEL selector of more than {MAX_TOKENS} tokens: shorten it"
            ));
        }
        let mut parser = Parser {
            tokens,
            at: 0,
            depth: 0,
        };
        match parser.binary(0).filter(|_| parser.next().is_none()) {
            Some(expr) => Ok(Self {
                source: source.into(),
                expr,
            }),
            None => Err(unsupported(
                parser.tokens.get(parser.at - 1).unwrap_or(&source),
            )),
        }
    }

    pub(crate) fn selects(&self, facts: &Facts) -> bool {
        self.expr.value(facts) == Some(Scalar::Bool(true))
    }
}
