//! Runs Lua 5.1 scripts on the in-memory server, with Redis's conversions between Lua values and
//! replies.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use mlua::{Function, Lua, LuaOptions, Result, StdLib, Table, Value, Variadic};
use redlockd_redis::hash::sha1;
use redlockd_redis::node::wire::resp::RespValue;
use redlockd_redis::node::wire::scripts::Scripts;

use super::keyspace::{CommandReply, Keyspace};

thread_local! {
    /// The interpreter for all servers of a thread. Sharing it is safe because scripts keep no
    /// state.
    static INTERPRETER: Interpreter = Interpreter::new().unwrap();
}

struct Interpreter {
    lua: Lua,
    scripts: Arc<Scripts>,
    /// The precompiled `batch` and `free` scripts.
    compiled: [Function; 2],
    execute: Function,
    /// The keyspace of the server that is currently running a script.
    data: Rc<RefCell<Keyspace>>,
}

/// The reply to a script. `Err` means that the whole call failed.
type ScriptResult = std::result::Result<RespValue, String>;

pub fn scripts() -> Arc<Scripts> {
    INTERPRETER.with(|interpreter| interpreter.scripts.clone())
}

/// Returns the SHA-1 hash of a precompiled script's source, or `None` for any other script.
pub fn hash(text: &str) -> Option<String> {
    let known = scripts();
    let known = [&known.batch, &known.fast_release].into_iter().find(|script| script.text == text);
    known.map(|script| script.hash.to_string())
}

/// Runs the production script with the given hash.
pub fn run(data: &mut Keyspace, hash: &str, keys: &[Vec<u8>], args: &[Vec<u8>]) -> ScriptResult {
    let known = scripts();
    let which = [&known.batch, &known.fast_release]
        .iter()
        .position(|script| *script.hash == *hash)
        .expect("a script that ships");
    // A call with a single operation completes it and loses only the reply, because the proxy does
    // not retry an operation that fails on its own.
    let half = match (which, keys.len()) {
        (0, keys) => keys + 2,
        (_, 1) => 2,
        (_, _) => 1,
    };
    with_interpreter(data, half, |interpreter| {
        interpreter.run(&interpreter.compiled[which], keys, args)
    })
}

/// Compiles and runs a script, such as the eviction check.
pub fn eval(data: &mut Keyspace, script: &str, keys: &[Vec<u8>], args: &[Vec<u8>]) -> ScriptResult {
    // An aborted eviction check stops just before or after it has invalidated the record.
    let half = 7;
    with_interpreter(data, half, |interpreter| {
        let script = interpreter.lua.load(script).set_name("@user_script").into_function()?;
        interpreter.run(&script, keys, args)
    })
}

/// Runs one script. If scripts are set to fail, it fails after `half` commands.
fn with_interpreter(
    data: &mut Keyspace,
    half: usize,
    work: impl FnOnce(&Interpreter) -> Result<ScriptResult>,
) -> ScriptResult {
    data.begin_script(half);
    let answered = INTERPRETER.with(|interpreter| {
        interpreter.data.swap(&RefCell::new(std::mem::take(data)));
        let reply = work(interpreter);
        *data = interpreter.data.take();
        reply.unwrap()
    });
    if data.end_script() { Err("ERR Error running script: half way".to_owned()) } else { answered }
}

impl Interpreter {
    fn new() -> Result<Self> {
        let lua =
            Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::default())?;
        let data = Rc::new(RefCell::new(Keyspace::default()));
        let server = data.clone();
        let command = lua.create_function(move |lua, words: Variadic<Value>| {
            let outcome = words_of(&words).and_then(|words| server.borrow_mut().command(&words));
            to_lua(lua, outcome)
        })?;
        let sha1hex =
            lua.create_function(|_, text: mlua::LuaString| Ok(sha1(&text.to_string_lossy())))?;
        let execute =
            lua.load(include_str!("redis.lua")).set_name("@redis.lua").call((command, sha1hex))?;
        let scripts = Arc::new(Scripts::with_hasher(sha1));
        let compile = |script: &str| lua.load(script).set_name("@user_script").into_function();
        let compiled = [compile(scripts.batch.text)?, compile(scripts.fast_release.text)?];
        Ok(Self { lua, scripts, compiled, execute, data })
    }

    fn run(&self, script: &Function, keys: &[Vec<u8>], args: &[Vec<u8>]) -> Result<ScriptResult> {
        for (name, words) in [("KEYS", keys), ("ARGV", args)] {
            let words = words
                .iter()
                .map(|word| self.lua.create_string(word))
                .collect::<Result<Vec<_>>>()?;
            self.lua.globals().raw_set(name, self.lua.create_sequence_from(words)?)?;
        }
        let reply: Value = self.execute.call(script)?;
        match reply.as_table().map(|table| table.raw_get("err")) {
            Some(Ok(Value::String(error))) => Ok(Err(error.to_string_lossy())),
            _ => raw(reply).map(Ok),
        }
    }
}

/// Converts the Lua arguments of a command, which must be strings or numbers. Real servers format
/// fractions differently, so scripts must not depend on their digits.
fn words_of(words: &[Value]) -> std::result::Result<Vec<Vec<u8>>, String> {
    if words.is_empty() {
        return Err(
            "ERR Please specify at least one argument for this redis.call() call".to_owned()
        );
    }
    let word = |word: &Value| match word {
        Value::String(text) => Ok(text.as_bytes().to_vec()),
        Value::Integer(number) => Ok(number.to_string().into_bytes()),
        Value::Number(number) => Ok(number.to_string().into_bytes()),
        _ => Err("ERR Lua redis lib command arguments must be strings or integers".to_owned()),
    };
    words.iter().map(word).collect()
}

fn to_lua(lua: &Lua, outcome: std::result::Result<CommandReply, String>) -> Result<Value> {
    Ok(match outcome {
        Ok(CommandReply::Nil) => Value::Boolean(false),
        // Lua numbers are doubles, so large integers lose precision, as on a real server.
        Ok(CommandReply::Integer(number)) => Value::Number(number as f64),
        Ok(CommandReply::Bulk(bytes)) => Value::String(lua.create_string(bytes)?),
        Ok(CommandReply::Status(status)) => Value::Table(lua.create_table_from([("ok", status)])?),
        Ok(CommandReply::Array(entries)) => {
            let entries =
                entries.iter().map(|bytes| lua.create_string(bytes)).collect::<Result<Vec<_>>>()?;
            Value::Table(lua.create_sequence_from(entries)?)
        }
        Ok(CommandReply::Texts(texts)) => {
            let nothing = || Ok(Value::Boolean(false));
            let text = |text: Option<Vec<u8>>| {
                text.map_or_else(nothing, |text| lua.create_string(text).map(Value::String))
            };
            Value::Table(
                lua.create_sequence_from(texts.into_iter().map(text).collect::<Result<Vec<_>>>()?)?,
            )
        }
        Ok(CommandReply::Counts(counts)) => {
            let table = lua.create_table()?;
            for (name, number) in counts {
                table.raw_push(lua.create_string(name)?)?;
                table.raw_push(number as f64)?;
            }
            Value::Table(table)
        }
        Ok(CommandReply::Scanned(next, entries)) => {
            let entries =
                entries.iter().map(|bytes| lua.create_string(bytes)).collect::<Result<Vec<_>>>()?;
            let parts = [
                Value::String(lua.create_string(next.to_string())?),
                Value::Table(lua.create_sequence_from(entries)?),
            ];
            Value::Table(lua.create_sequence_from(parts)?)
        }
        Err(error) => Value::Table(lua.create_table_from([("err", error)])?),
    })
}

/// Converts a Lua table to a list reply, which ends at the first nil.
fn list(table: &Table) -> Result<Vec<RespValue>> {
    let mut entries = Vec::new();
    loop {
        match table.raw_get(entries.len() + 1)? {
            Value::Nil => return Ok(entries),
            value => entries.push(raw(value)?),
        }
    }
}

fn raw(value: Value) -> Result<RespValue> {
    Ok(match value {
        Value::String(bytes) => RespValue::Bytes(bytes.as_bytes().as_ref().into()),
        Value::Boolean(true) => RespValue::Integer(1),
        Value::Integer(number) => RespValue::Integer(number),
        Value::Number(number) => RespValue::Integer(number as i64),
        Value::Table(table) => match (table.raw_get("err")?, table.raw_get("ok")?) {
            (Value::String(text), _) | (_, Value::String(text)) => {
                RespValue::Bytes(text.as_bytes().as_ref().into())
            }
            _ => RespValue::List(list(&table)?),
        },
        _ => RespValue::Nil,
    })
}
