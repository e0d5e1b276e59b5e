# shellcheck shell=bash
# The LLVM programs that read the compiler's profiles. Sourced after tools.sh.

# llvm_tool NAME: prints the path of the program that matches the compiler. Installs it from rustup, or else from conda-forge.
llvm_tool() {
    local version rustup conda
    version="$(rustc -vV | sed -n 's/^LLVM version: //p')"
    rustup="$(rustc --print target-libdir)/.."
    conda="$TOOLS/llvm-tools-$version"
    if [[ ! -x "$rustup/bin/$1" && ! -x "$conda/bin/$1" ]]; then
        limited rustup component add llvm-tools >&2 || install_conda llvm-tools "$version" ||
            die "neither rustup nor micromamba could install $1 of LLVM $version"
    fi
    if [[ -x "$rustup/bin/$1" ]]; then say "$rustup/bin/$1"; else say "$conda/bin/$1"; fi
}
