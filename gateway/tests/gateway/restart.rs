//! Tests the handover of the listening socket from one gateway to the next.

use berth_gateway::HandoverListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::*;

/// Starts a gateway with one route. Also returns its shutdown trigger and its task.
async fn start(
    address: SocketAddr,
    replace: bool,
    replica: SocketAddr,
) -> std::io::Result<(TestGateway, oneshot::Sender<()>, JoinHandle<()>)> {
    let listener = HandoverListener::open("listen", address, replace).await?;
    let listen = listener.address()?;
    let gateway = TestGateway(
        Gateway::new(GatewayConfig {
            listen,
            tls: None,
            require_keys: false,
        }),
        listen,
    );
    gateway.set_routes(vec![route("ada/chat", &[replica])]);
    let (stop, stopped) = oneshot::channel();
    let task = tokio::spawn(Arc::clone(&gateway.0).serve(listener, async { drop(stopped.await) }));
    Ok((gateway, stop, task))
}

#[tokio::test]
async fn stopping_gateway_serves_until_handover_and_waits_for_websockets() {
    let (replica, address) = listen().await;
    let (old, stop, task) = start("127.0.0.1:0".parse().unwrap(), false, address)
        .await
        .unwrap();
    let upgrade = "connection: upgrade\r\nupgrade: websocket\r\n\r\n";
    let mut socket = old
        .send_raw(&format!("{CHAT} HTTP/1.1\r\nhost: localhost\r\n{upgrade}"))
        .await;
    let (mut server, _) = accept_request(&replica).await;
    server
        .send(&format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}"))
        .await;
    socket.read_until("\r\n\r\n").await;
    let health =
        async || old.request("GET /health", "", "").await.read_rest().await[9..12].to_owned();
    assert!(
        start(old.1, false, address).await.is_err(),
        "a second one is a mistake"
    );

    stop.send(()).unwrap();
    while health().await != "503" {}
    let client = old.request(CHAT, "", "").await;
    accept_request(&replica).await.0.send(OK).await;
    assert!(client.read_rest().await.ends_with("ok"));

    let _successor = start(old.1, false, address).await.unwrap();
    while health().await != "200" {}
    socket.send("ping").await;
    assert_eq!(
        (server.read_until("ping").await.as_str(), task.is_finished()),
        ("ping", false)
    );
    drop((socket, server));
    timeout(TIMEOUT, task).await.unwrap().unwrap();
    assert_eq!(health().await, "200");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handover_refuses_and_drops_no_connection() {
    let (_replica, address) = listen().await;
    let mut running = start("127.0.0.1:0".parse().unwrap(), false, address)
        .await
        .unwrap();
    let gateway = TestGateway(Arc::clone(&running.0.0), running.0.1);
    let (stop_client, mut stop_signal) = oneshot::channel();
    let client = tokio::spawn(async move {
        while stop_signal.try_recv().is_err() {
            let response = gateway
                .request("GET /targets", "", "")
                .await
                .read_rest()
                .await;
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        }
    });
    for _ in 0..10 {
        let successor = start(running.0.1, true, address).await.unwrap();
        let (_, _stop, task) = std::mem::replace(&mut running, successor);
        timeout(TIMEOUT, task).await.unwrap().unwrap();
    }
    stop_client.send(()).unwrap();
    client.await.unwrap();
}
