//! The consumer's Lua scripts, each joined with the preludes that it needs.

use std::sync::LazyLock;

use rsc_protocol::key_list::KEY_LIST_LUA;
use rsc_protocol::retained::RETAINED_LUA;

const OWNER: &str = include_str!("lua/owner.lua");

pub(super) type Script = LazyLock<String>;

pub(super) static TAKE_OVER: Script =
    Script::new(|| join(&[RETAINED_LUA, OWNER, include_str!("lua/take_over.lua")]));
pub(super) static ACKNOWLEDGE: Script = Script::new(|| join(&[OWNER, include_str!("lua/acknowledge.lua")]));
pub(super) static STORE_REPORT: Script = Script::new(|| join(&[OWNER, include_str!("lua/store_report.lua")]));
pub(super) static STORE_RECORD: Script =
    Script::new(|| join(&[RETAINED_LUA, OWNER, include_str!("lua/store_record.lua")]));
pub(super) static POLL_RECORDS: Script =
    Script::new(|| join(&[RETAINED_LUA, OWNER, include_str!("lua/poll_records.lua")]));
pub(super) static UPDATE_RECORD: Script =
    Script::new(|| join(&[RETAINED_LUA, include_str!("lua/update_record.lua")]));
pub(super) static READ_LIMITED: Script = Script::new(|| join(&[include_str!("lua/read_limited.lua")]));
pub(super) static READ_KEYS: Script = Script::new(|| join(&[include_str!("lua/read_keys.lua")]));
pub(super) static READ_KEY_LIST: Script =
    Script::new(|| join(&[KEY_LIST_LUA, include_str!("lua/read_key_list.lua")]));
pub(super) static READ_REQUESTS: Script = Script::new(|| join(&[include_str!("lua/read_requests.lua")]));
pub(super) static CHECK_DEAD_LETTER: Script =
    Script::new(|| join(&[include_str!("lua/check_dead_letter.lua")]));
pub(super) static ADD_DEAD_LETTERS: Script =
    Script::new(|| join(&[include_str!("lua/add_dead_letters.lua")]));
pub(super) static REMOVE_CONSUMER: Script = Script::new(|| join(&[include_str!("lua/remove_consumer.lua")]));

/// Leaves out comments and indentation, because every call sends its script.
fn join(files: &[&str]) -> String {
    let lines = files.iter().flat_map(|file| file.lines()).map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with("--")).collect::<Vec<_>>().join("\n")
}
