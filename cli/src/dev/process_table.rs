//! The processes of this machine.

use std::process::Command;

/// The id, parent and group of each process; empty if the system does not list them.
pub(super) fn read() -> Vec<[i32; 3]> {
    // A Linux container may have no `ps`, and macOS has no `/proc`.
    match cfg!(target_os = "linux") {
        true => from_proc(),
        false => from_ps(),
    }
}

fn from_proc() -> Vec<[i32; 3]> {
    let read = |entry: std::fs::DirEntry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        let after_name = stat.rsplit(|byte| *byte == b')').next()?;
        let mut fields = str::from_utf8(after_name).ok()?.split_whitespace().skip(1);
        let mut number = || fields.next()?.parse().ok();
        Some([id, number()?, number()?])
    };
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(read).collect()
}

/// Uses only the options of POSIX.
fn from_ps() -> Vec<[i32; 3]> {
    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        let mut number = || fields.next()?.parse().ok();
        Some([number()?, number()?, number()?])
    };
    let table = Command::new("/bin/ps")
        .args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid="])
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    table.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Stdio;

    use super::*;

    #[test]
    fn each_source_lists_a_child_with_its_parent_and_group() {
        let spawn = |group| {
            let mut command = Command::new("cat");
            command.stdin(Stdio::piped()).process_group(group).spawn()
        };
        let mut leader = spawn(0).unwrap();
        let mut member = spawn(leader.id().cast_signed()).unwrap();
        let expected = [member.id(), std::process::id(), leader.id()].map(u32::cast_signed);
        assert!(read().contains(&expected));
        assert!(from_ps().contains(&expected), "is /bin/ps installed?");
        member.wait().unwrap();
        leader.wait().unwrap();
    }
}
