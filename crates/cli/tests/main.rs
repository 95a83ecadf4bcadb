//! The command line and the processes that it starts: a file for each subject. They are one program, because linking one for each
//! takes minutes.

mod access;
mod backup;
mod bench;
mod cli;
mod cluster_life;
mod console;
mod delivery;
mod diagnose;
mod disasters;
mod durability;
mod examples;
mod founding;
mod grpc;
mod http;
mod lost_majority;
mod main_job;
mod memory;
mod monitoring;
mod open_files;
mod operations;
mod operators;
mod publish;
mod readme;
mod requests;
mod routes;
mod sagas;
mod sdk;
mod slow_link;
mod streams;
mod subscribe;
mod support;
mod telemetry;
mod tls;
mod trace;
mod transactions;
