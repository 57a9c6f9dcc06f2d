//! What to do about what Redis refuses.

use crate::words::{RIGHTS, SettingNameStyle};

/// A server's refusal, with what to do about it where its own words do not say so.
pub(crate) fn with_remedy(code: &str, message: &str, name_style: SettingNameStyle) -> String {
    match hint(code) {
        Some(hint) => format!("{message}: {}", name_style.tell(&hint)),
        None => message.to_owned(),
    }
}

fn hint(code: &str) -> Option<String> {
    if code == "NOPERM" {
        return Some(format!("give the user this right ({RIGHTS})"));
    }
    let hint = match code {
        "OOM" => "redis has reached maxmemory: give it more, or remove data; nothing was written",
        "READONLY" => {
            "the server is a replica: redis.urls must lead to the master (redis.mode sentinel and cluster find it by themselves)"
        }
        "NOREPLICAS" => "fewer replicas than min-replicas-to-write are there: bring them back",
        "LOADING" => "redis is starting: requests succeed once it has read its data",
        "MISCONF" => "redis cannot save to disk and takes no writes: see its log and disk",
        "CLUSTERDOWN" => "slots of the cluster have no master, or the node is cut off: see CLUSTER INFO",
        "TRYAGAIN" => "the group's slot is being moved between nodes: requests succeed once it has arrived",
        "MOVED" | "ASK" => "the server is a node of a Redis Cluster: set redis.mode = \"cluster\"",
        "BUSY" => "a script of somebody blocks redis: see SCRIPT KILL",
        "NOAUTH" | "WRONGPASS" => "see redis.username and redis.password",
        _ => return None,
    };
    Some(hint.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_servers_own_words_come_first() {
        assert!(
            with_remedy("OOM", "OOM command not allowed", SettingNameStyle::StructFields)
                .starts_with("OOM command not allowed: ")
        );
        assert_eq!(with_remedy("WRONGTYPE", "WRONGTYPE x", SettingNameStyle::StructFields), "WRONGTYPE x");
        let told = |name_style| with_remedy("NOPERM", "NOPERM no", name_style);
        assert!(told(SettingNameStyle::ConfigKeys).contains("docs/operations.md"));
        assert!(
            told(SettingNameStyle::CliFlags).contains("docs/consuming.md")
                && !told(SettingNameStyle::CliFlags).contains("operations")
        );
    }
}
