//! Ends a build for another system than Linux with one sentence. There, our crates depend on this one instead of on the libraries that
//! do not compile.

#[cfg(not(target_os = "linux"))]
compile_error!(
    "NetworkDB runs only on Linux; to try it on this system, run: docker run --rm -it --privileged -v \"$PWD:/src\" -w /src rust cargo run --release"
);
