//! A macro that keeps the old names of renamed methods as deprecated aliases.

/// Defines hidden, deprecated methods that pass their arguments to a renamed method. This macro is
/// not offered to users.
///
/// Each entry in an `impl` block is `fn old(&self, argument: Type) -> Output => new;`, or
/// `async fn old(..) => new.await;`.
#[doc(hidden)]
#[macro_export]
macro_rules! forward_renamed {
    (@call $new:ident &mut $this:ident $(, $argument:ident: $type:ty)* $(,)?) => {
        $this.$new($($argument),*)
    };
    (@call $new:ident &$this:ident $(, $argument:ident: $type:ty)* $(,)?) => {
        $this.$new($($argument),*)
    };
    (@call $new:ident $this:ident $(: $receiver:ty)? $(, $argument:ident: $type:ty)* $(,)?) => {
        $this.$new($($argument),*)
    };
    ($(
        $($head:ident)+ ($($parameter:tt)*) $(-> $output:ty)? => $new:ident $(.$postfix:tt)?;
    )*) => {$(
        #[doc(hidden)]
        #[deprecated = concat!("renamed to `", stringify!($new), "`")]
        pub $($head)+($($parameter)*) $(-> $output)? {
            $crate::forward_renamed!(@call $new $($parameter)*)$(.$postfix)?
        }
    )*};
}
