//! The rules of style that neither rustfmt nor clippy holds.

use crate::{each_source, root};

/// The width to which rustfmt wraps the code.
const COLUMNS: usize = 100;

#[test]
fn comments_are_no_wider_than_the_code() {
    let found = places(wide_comments);
    assert!(found.is_empty(), "wrap at {COLUMNS} columns: {found:#?}");
}

#[test]
fn a_let_binds_one_value() {
    let found = places(tuple_lets);
    assert!(found.is_empty(), "write a `let` for each value: {found:#?}");
}

#[test]
fn a_wide_comment_is_found_unless_it_cannot_be_wrapped() {
    let word = "é".repeat(COLUMNS - "// a ".len());
    let lines = [
        format!("// a {word}"),
        format!("// a {word}."),
        format!("    /// a {word}"),
        format!("//! | a | {word} |"),
        format!("/// <https://example.com/{word}>"),
        format!("/// [`a`](crate::{word})."),
        format!("/// See <https://example.com/{word}>"),
        format!("let text = \"{word}\";"),
    ];

    assert_eq!(wide_comments(&lines.join("\n")), [2, 3, 7]);
}

#[test]
fn a_let_of_two_values_is_found_and_matching_is_not() {
    let refused = [
        "let (a, b) = (x, y);",
        "let (mut a, b): (u8, [u8; 2]) = (f(x, y), [0; 2]);",
        "let (a, b) =\n    (\n        x,\n        y,\n    );",
        r#"let (a, b) = (')', "\")");"#,
        r##"let c: &'a str = r#"\"("#; let (a, b) = ('"', '\'');"##,
    ];
    for code in refused {
        assert_eq!(tuple_lets(&format!("\n{code}")), [2], "{code}");
    }

    let allowed = [
        "let (a, b) = f(x, y);",
        "let (a, b) = (self.f)(x, y);",
        "let (a, b) = (if c { f(x, y) } else { z });",
        "let pair = (x, y);",
        "let (Some(a), Some(b)) = (x, y) else { return };",
        "if let (Some(a), 0) = (x, y) {}",
        "// let (a, b) = (x, y);",
        "/* let (a, b) = (x, y); */",
        r#"f("let (a, b) = (x, y);");"#,
    ];
    for code in allowed {
        assert!(tuple_lets(code).is_empty(), "{code}");
    }
}

/// Each `file:line` of the repository that a rule refuses.
fn places(refused_lines: fn(&str) -> Vec<usize>) -> Vec<String> {
    let root = root();
    let mut found = Vec::new();
    let mut looked_at = 0;
    each_source(&root, &mut |path, text| {
        looked_at += 1;
        let file = path.strip_prefix(&root).unwrap().display();
        for line in refused_lines(text) {
            found.push(format!("{file}:{line}"));
        }
    });

    assert!(looked_at > 500, "only {looked_at} files were looked at");
    found
}

/// The numbers of the comment lines that are too wide. A table's row or a lone link may be.
fn wide_comments(text: &str) -> Vec<usize> {
    let is_refused = |line: &str| {
        let Some(comment) = line.trim_start().strip_prefix("//") else {
            return false;
        };
        let comment = comment.trim_start_matches(['/', '!']).trim();
        let is_link = comment.contains("://") || comment.contains("](");
        let cannot_wrap = comment.starts_with('|') || (is_link && !comment.contains(' '));
        line.chars().count() > COLUMNS && !cannot_wrap
    };
    (1..)
        .zip(text.lines())
        .filter_map(|(number, line)| is_refused(line).then_some(number))
        .collect()
}

/// The numbers of the lines at which a `let (a, b) = (x, y);` begins.
fn tuple_lets(text: &str) -> Vec<usize> {
    let (offsets, tokens): (Vec<_>, Vec<_>) = tokens(text).into_iter().unzip();
    (0..tokens.len())
        .filter(|&at| is_tuple_let(&tokens[at..]))
        .map(|at| 1 + text[..offsets[at]].matches('\n').count())
        .collect()
}

fn is_tuple_let(tokens: &[&str]) -> bool {
    let ["let", "(", ..] = tokens else {
        return false;
    };
    let Some(equals) = tokens.iter().position(|&token| token == "=") else {
        return false;
    };
    let ["(", value @ ..] = &tokens[equals + 1..] else {
        return false;
    };

    let mut depth = 0;
    let mut has_comma = false;
    for (at, &token) in value.iter().enumerate() {
        match token {
            // In `if let` and `let … else`, no semicolon follows the tuple.
            ")" if depth == 0 => return has_comma && value.get(at + 1) == Some(&";"),
            "," if depth == 0 => has_comma = true,
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth -= 1,
            _ => {}
        }
    }
    false
}

/// The words, literals and signs of Rust code, each with its offset. Comments are left out.
fn tokens(text: &str) -> Vec<(usize, &str)> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let token = &rest[..token_len(rest).unwrap_or(rest.len())];
        if !token.starts_with("//") && !token.starts_with("/*") {
            tokens.push((text.len() - rest.len(), token));
        }
        rest = rest[token.len()..].trim_start();
    }
    tokens
}

/// The bytes of the token or comment with which `text` begins; none if it lasts to the end.
fn token_len(text: &str) -> Option<usize> {
    let through = |from: usize, end: &str| Some(from + text[from..].find(end)? + end.len());
    let word_len = text.find(|c: char| !c.is_alphanumeric() && c != '_')?;
    let (word, after_word) = text.split_at(word_len);

    let after_hashes = after_word.trim_start_matches('#');
    if matches!(word, "r" | "br" | "cr") && after_hashes.starts_with('"') {
        let quote = text.len() - after_hashes.len();
        return through(quote + 1, &format!("\"{}", &text[word_len..quote]));
    }
    if !word.is_empty() {
        return Some(word_len);
    }

    let mut chars = text.chars();
    match (chars.next()?, chars.next(), chars.next()) {
        ('/', Some('/'), _) => through(2, "\n"),
        ('/', Some('*'), _) => through(2, "*/"),
        ('\'', Some('\\'), _) => through(3, "'"),
        ('\'', Some(c), Some('\'')) => Some(c.len_utf8() + 2),
        ('"', ..) => string_len(text),
        (sign, ..) => Some(sign.len_utf8()),
    }
}

fn string_len(text: &str) -> Option<usize> {
    let mut at = 1;
    loop {
        match text.as_bytes().get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}
