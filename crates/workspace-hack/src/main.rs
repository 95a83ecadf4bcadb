//! This package has no code. Its manifest gives every partial build the features of the whole workspace's tests, so
//! that no dependency is compiled twice (docs/design/builds.md). It has no library, so selecting it builds nothing
//! more.

fn main() {}
