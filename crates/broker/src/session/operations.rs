//! The macros that declare the operations which take and return messages of `quorate.v1`.
//!
//! A row of a macro stands beside its handler, and becomes a public method of `Session`. That method admits the request
//! by its row in `permissions` before the handler runs, so an operation without permissions doesn't compile.
//! The futures are boxed, so that front ends don't compile the broker's code again.

/// Declares operations with one response. The file must import `Session`, `ApiError` and `v1`.
macro_rules! unary_operations {
    ($($(#[$doc:meta])* $name:ident($request:ident) -> $response:ident = $handler:ident;)*) => {
        impl Session {$(
            $(#[$doc])*
            pub fn $name(
                &self,
                request: v1::$request,
            ) -> futures::future::BoxFuture<'_, Result<v1::$response, ApiError>> {
                Box::pin(async move {
                    let meters = self.admit_metered(&request).await?;
                    let response = self.$handler(request, self.deadline).await?;
                    if stringify!($name).starts_with("list_") {
                        self.confirm_caller().await?;
                    }
                    if <v1::$request as $crate::session::Governed>::READS && !meters.is_empty() {
                        meters.charge(quorate_model::access::Resource::Out, prost::Message::encoded_len(&response));
                    }
                    Ok(response)
                })
            }
        )*}
    };
}

/// Like [`unary_operations`], for operations that return a stream.
macro_rules! streaming_operations {
    ($($(#[$doc:meta])* $name:ident($request:ident) -> $response:ident = $handler:ident;)*) => {
        impl Session {$(
            $(#[$doc])*
            pub fn $name(
                &self,
                request: v1::$request,
            ) -> futures::future::BoxFuture<'_, Result<$crate::session::Responses<v1::$response>, ApiError>> {
                Box::pin(async move {
                    self.admit(&request).await?;
                    let reads = <v1::$request as $crate::session::Governed>::READS;
                    Ok(self.guard(reads, self.$handler(request, self.deadline).await?))
                })
            }
        )*}
    };
}

pub(crate) use {streaming_operations, unary_operations};
