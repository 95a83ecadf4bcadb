//! Clients that seem to be on other machines. A test node sees a connection from `127.0.2.N` as one from `192.0.2.N`.

use std::net::{IpAddr, Ipv4Addr};

use futures::{StreamExt, TryStreamExt};
use quorate_consensus::{Accepted, Listener};
use tokio::net::{TcpSocket, TcpStream};
use tonic::transport::{Channel, Endpoint};

/// The machine with the address `192.0.2.N`.
#[derive(Clone, Copy)]
pub struct Remote(pub u8);

impl Remote {
    fn source(self) -> IpAddr {
        Ipv4Addr::new(127, 0, 2, self.0).into()
    }

    pub async fn connect(self, address: &str) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((self.source(), 0).into()).unwrap();
        socket.connect(address.parse().unwrap()).await.unwrap()
    }

    /// A gRPC channel without TLS.
    pub async fn channel(self, address: &str) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        endpoint.local_address(Some(self.source())).connect().await.unwrap()
    }
}

/// Makes a listener report the addresses of [`Remote`] machines.
pub fn disguised(listener: Listener) -> Listener {
    let disguise = |accepted: Accepted| match accepted.from {
        Some(IpAddr::V4(from)) if let [127, 0, 2, host] = from.octets() => {
            Accepted { from: Some(Ipv4Addr::new(192, 0, 2, host).into()), ..accepted }
        }
        _ => accepted,
    };
    Listener { incoming: listener.incoming.map_ok(disguise).boxed(), ..listener }
}
