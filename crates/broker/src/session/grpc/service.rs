//! [`service!`]: implements a gRPC service like `#[async_trait]`, but compiles minutes faster.
//!
//! The generated traits give each method lifetime bounds, under which rustc doesn't cache its proofs that a future is
//! `Send`: it walks every type of the node again for each method. So each body becomes a method without such bounds.

/// Takes the `impl` of a service, with its stream types first. rustfmt formats it only if it has a doc comment.
#[macro_export]
macro_rules! service {
    ($(#[$about:meta])* impl $service:ident for $type:ty {
        $(type $stream:ident = $items:ty;)*
        $($(#[$doc:meta])* async fn $method:ident(&$self:ident, $request:tt: $input:ty $(,)?) -> $output:ty $body:block)*
    }) => {
        $(#[$about])*
        impl $service for $type {
            $(type $stream = $items;)*

            $($(#[$doc])*
            fn $method<'own, 'call>(&'own self, request: $input) -> futures::future::BoxFuture<'call, $output>
            where
                'own: 'call,
                Self: 'call,
            {
                trait Handler {
                    fn handle(&self, request: $input) -> futures::future::BoxFuture<'_, $output>;
                }
                impl Handler for $type {
                    fn handle(&$self, $request: $input) -> futures::future::BoxFuture<'_, $output> {
                        Box::pin(async move $body)
                    }
                }
                Handler::handle(self, request)
            })*
        }
    };
}

/// The responses of a streaming call.
pub type Responses<T> = futures::stream::BoxStream<'static, Result<T, tonic::Status>>;
