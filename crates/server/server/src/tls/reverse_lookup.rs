//! The names of an address. The standard library has no such lookup, and that of the C library returns only one of
//! several names: an address in Kubernetes has one for each Service.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, Question, TYPE};
use tokio::net::UdpSocket;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: usize = 4096;

/// Looks in `/etc/hosts` first, then asks the name servers in turn.
pub(super) async fn names(address: IpAddr) -> Vec<String> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let names = names_in_hosts(&read("/etc/hosts"), address);
    if !names.is_empty() {
        return names;
    }
    for server in name_servers(&read("/etc/resolv.conf")) {
        match timeout(TIMEOUT, query(server, address)).await {
            Ok(Ok(names)) => return names,
            Ok(Err(error)) => tracing::debug!(%server, %error, "reverse lookup failed"),
            Err(_) => tracing::debug!(%server, "reverse lookup timed out"),
        }
    }
    Vec::new()
}

fn names_in_hosts(hosts: &str, address: IpAddr) -> Vec<String> {
    let lines = hosts.lines().map(|line| line.split('#').next().unwrap_or_default());
    let entries = lines.filter_map(|line| {
        let mut words = line.split_whitespace();
        let entry: IpAddr = words.next()?.parse().ok()?;
        (entry == address).then_some(words)
    });
    entries.flatten().map(str::to_owned).collect()
}

fn name_servers(resolv_conf: &str) -> Vec<SocketAddr> {
    let servers = resolv_conf
        .lines()
        .filter_map(|line| line.trim().strip_prefix("nameserver"));
    let servers = servers.filter_map(|server| server.trim().parse::<IpAddr>().ok());
    servers.map(|server| SocketAddr::new(server, 53)).collect()
}

/// The name that has the PTR records of an address.
fn pointer(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(address) => {
            let digits = address
                .octets()
                .into_iter()
                .rev()
                .flat_map(|byte| [byte & 15, byte >> 4]);
            digits.map(|digit| format!("{digit:x}.")).collect::<String>() + "ip6.arpa"
        }
    }
}

async fn query(server: SocketAddr, address: IpAddr) -> io::Result<Vec<String>> {
    let name = pointer(address);
    let name = Name::new(&name).map_err(io::Error::other)?;
    let mut request = Packet::new_query(rand::random());
    request.set_flags(simple_dns::PacketFlag::RECURSION_DESIRED);
    let question = Question::new(name, TYPE::PTR.into(), CLASS::IN.into(), false);
    request.questions.push(question);
    let any = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    socket
        .send(&request.build_bytes_vec().map_err(io::Error::other)?)
        .await?;
    let mut buffer = [0; RESPONSE_BYTES_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let Ok(response) = Packet::parse(&buffer[..length]) else {
            continue;
        };
        if response.id() != request.id() {
            continue;
        }
        let names = response.answers.iter().filter_map(|answer| match &answer.rdata {
            RData::PTR(name) => Some(name.0.to_string()),
            _ => None,
        });
        return Ok(names.collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simple_dns::ResourceRecord;
    use simple_dns::rdata::PTR;

    #[test]
    fn reads_system_files() {
        let hosts = "127.0.0.1 localhost\n10.0.0.1 a b # c\n10.0.0.1 d\n";
        assert_eq!(names_in_hosts(hosts, "10.0.0.1".parse().unwrap()), ["a", "b", "d"]);
        let servers = name_servers("search x\nnameserver 10.0.0.10\n nameserver ::1\noptions ndots:5\n");
        assert_eq!(servers, ["10.0.0.10:53".parse().unwrap(), "[::1]:53".parse().unwrap()]);
    }

    #[test]
    fn reverses_addresses() {
        assert_eq!(pointer("10.1.2.3".parse().unwrap()), "3.2.1.10.in-addr.arpa");
        let name = pointer("fd00::1".parse().unwrap());
        assert!(
            name.starts_with("1.0.0.0.") && name.ends_with(".0.0.d.f.ip6.arpa"),
            "{name}"
        );
    }

    #[tokio::test]
    async fn returns_all_names() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let server = socket.local_addr().unwrap();
        let answer = async {
            let mut buffer = [0; 512];
            let (length, client) = socket.recv_from(&mut buffer).await.unwrap();
            let request = Packet::parse(&buffer[..length]).unwrap();
            let question = request.questions[0].qname.clone();
            assert_eq!(question.to_string(), "3.2.1.10.in-addr.arpa");
            let mut response = Packet::new_reply(request.id());
            for name in ["m1.peer.example", "m1.client.example"] {
                let record = RData::PTR(PTR(Name::new(name).unwrap()));
                response
                    .answers
                    .push(ResourceRecord::new(question.clone(), CLASS::IN, 5, record));
            }
            socket
                .send_to(&response.build_bytes_vec().unwrap(), client)
                .await
                .unwrap();
        };
        let (names, ()) = tokio::join!(query(server, "10.1.2.3".parse().unwrap()), answer);
        assert_eq!(names.unwrap(), ["m1.peer.example", "m1.client.example"]);
    }
}
