//! Several questions on one TCP connection.

use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;

use crate::harness::{Server, TIMEOUT, config, question, receive_tcp, send_tcp};

fn ask(stream: &mut TcpStream, id: u16, name: &str) {
    let mut query = question(name, RecordType::A);
    query.metadata.id = id;
    send_tcp(stream, &query.to_vec().unwrap());
}

fn next_answer(stream: &mut TcpStream) -> (u16, ResponseCode) {
    let answer = Message::from_vec(&receive_tcp(stream).unwrap()).unwrap();
    (answer.metadata.id, answer.metadata.response_code)
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_questions_do_not_delay_a_later_one() {
    let recursor = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let recursors = vec![recursor.local_addr().unwrap()];
    let recursor_timeout = Duration::from_millis(4500);
    let server = Server::start(tribune_dns::Config { recursors, recursor_timeout, ..config() });
    server
        .client(move |client| {
            let mut stream = TcpStream::connect(client.server).unwrap();
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            for id in 1..=3 {
                ask(&mut stream, id, &format!("slow{id}.example.com."));
            }
            ask(&mut stream, 4, "web.service.consul.");
            stream.shutdown(Shutdown::Write).unwrap();
            assert_eq!(next_answer(&mut stream), (4, ResponseCode::NoError));

            // The others are still answered, although the client has closed its side.
            drop(recursor);
            let mut others = [(); 3].map(|()| next_answer(&mut stream));
            others.sort_by_key(|(id, _)| *id);
            assert_eq!(others, [1, 2, 3].map(|id| (id, ResponseCode::ServFail)));
            assert_eq!(receive_tcp(&mut stream).unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof);
        })
        .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn questions_beyond_the_limit_wait_for_their_turn() {
    const SLOW_QUESTIONS: u16 = 100;
    let recursor = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let recursors = vec![recursor.local_addr().unwrap()];
    let recursor_timeout = Duration::from_millis(300);
    let server = Server::start(tribune_dns::Config { recursors, recursor_timeout, ..config() });
    server
        .client(|client| {
            let mut stream = TcpStream::connect(client.server).unwrap();
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            for id in 0..SLOW_QUESTIONS {
                ask(&mut stream, id, &format!("slow{id}.example.com."));
            }
            ask(&mut stream, SLOW_QUESTIONS, "web.service.consul.");
            let answers: Vec<_> = (0..=SLOW_QUESTIONS).map(|_| next_answer(&mut stream)).collect();
            let place = answers.iter().position(|answer| *answer == (SLOW_QUESTIONS, ResponseCode::NoError));
            assert!(place >= Some(usize::from(SLOW_QUESTIONS) - 63), "it was read too early: {place:?}");
        })
        .await;
    server.stop().await;
}
