//! Finds the `redlockd` command lines in Markdown.

use std::iter::Peekable;
use std::str::Chars;

/// A `redlockd` command line in a document.
pub struct CommandLine {
    /// The words, starting with the program. `$()` stands for a command substitution.
    pub words: Vec<String>,
    /// Whether the command is inline code, and not part of a code block.
    pub is_inline: bool,
}

/// Returns the command lines in the code blocks and the inline code of `markdown`.
///
/// Where a shell would not run `redlockd`, such as after an unknown wrapper, it counts only if one
/// of `subcommands` follows.
pub fn find(markdown: &str, subcommands: &[&str]) -> Vec<CommandLine> {
    let mut found = Vec::new();
    for (code, is_inline) in code_lines(markdown) {
        let mut chars = code.chars().peekable();
        let mut commands = Vec::new();
        while chars.peek().is_some() {
            split_commands(&mut chars, &mut commands);
        }

        for words in commands {
            let starts = (0..words.len()).filter(|at| starts_at(&words, *at, subcommands));
            found.extend(starts.map(|at| CommandLine { words: words[at..].to_vec(), is_inline }));
        }
    }
    found
}

/// Returns each line of a code block and each inline code span, and whether it is inline.
fn code_lines(markdown: &str) -> Vec<(String, bool)> {
    let mut found = Vec::new();
    for prose in markdown.split("```").step_by(2).flat_map(|prose| prose.split("\n\n")) {
        found.extend(prose.split('`').skip(1).step_by(2).map(|span| (span.to_owned(), true)));
    }

    for block in markdown.split("```").skip(1).step_by(2) {
        let (language, body) = block.split_once('\n').unwrap_or_default();
        let body = body.replace("\\\n", " ");
        // In a transcript, the lines without a prompt are output.
        let is_input = |line: &&str| language != "console" || line.trim_start().starts_with("$ ");
        found.extend(body.lines().filter(is_input).map(|line| (line.to_owned(), false)));
    }
    found
}

/// Returns whether a `redlockd` command line starts at `words[at]`.
fn starts_at(words: &[String], at: usize, subcommands: &[&str]) -> bool {
    let (before, [program, first, ..]) = words.split_at(at) else { return false };
    let is_cron_field = |word: &str| word.chars().all(|c| "0123456789*/,-".contains(c));
    let is_prefix = |word: &String| {
        word.contains('=') || ["$", "sudo", "exec"].contains(&word.as_str()) || is_cron_field(word)
    };
    let is_run = before.iter().all(is_prefix) || before.last().is_some_and(|word| word == "--");

    // This excludes `redlockd 0.1.0` and `redlockd COMMAND`.
    let is_name = first.chars().all(|c| c.is_ascii_lowercase() || c == '-');
    program.rsplit('/').next() == Some("redlockd")
        && !program.contains('=')
        && (subcommands.contains(&first.as_str()) || (is_run && is_name))
}

/// Splits shell code into commands and their words, without quotes, redirections and comments.
/// Stops after an unmatched `)`.
fn split_commands(chars: &mut Peekable<Chars<'_>>, commands: &mut Vec<Vec<String>>) {
    let mut command = PartialCommand::default();
    let mut quote = None;

    while let Some(c) = chars.next() {
        match c {
            _ if quote == Some(c) => quote = None,
            _ if quote == Some('\'') => command.word().push(c),
            '\\' => command.word().extend(chars.next()),
            '$' | '<' if chars.next_if_eq(&'(').is_some() => {
                split_commands(chars, commands);
                command.word().push_str("$()");
            }
            _ if quote.is_some() => command.word().push(c),
            '"' | '\'' => {
                quote = Some(c);
                command.word.get_or_insert_default();
            }
            ')' => break,
            '#' if command.word.is_none() => chars.by_ref().for_each(drop),
            '|' | '&' | ';' | '(' => commands.push(std::mem::take(&mut command).into_words()),
            '<' | '>' => {
                command.word.take_if(|descriptor| descriptor.parse::<u8>().is_ok());
                command.end_word();
                while chars.next_if(|next| "<>&".contains(*next)).is_some() {}
                command.is_redirecting = true;
            }
            _ if c.is_whitespace() => command.end_word(),
            _ => command.word().push(c),
        }
    }

    commands.push(command.into_words());
}

/// The part of a shell command that has been read so far.
#[derive(Default)]
struct PartialCommand {
    words: Vec<String>,
    /// The current word, or `None` between words.
    word: Option<String>,
    /// Whether the next word to end is the target of a redirection.
    is_redirecting: bool,
}

impl PartialCommand {
    fn word(&mut self) -> &mut String {
        self.word.get_or_insert_default()
    }

    fn end_word(&mut self) {
        if let Some(word) = self.word.take()
            && !std::mem::take(&mut self.is_redirecting)
        {
            self.words.push(word);
        }
    }

    fn into_words(mut self) -> Vec<String> {
        self.end_word();
        self.words
    }
}
