"""Lists the types of plain-text files that are read from a `--data` folder.

Configuration files, logs and files without a suffix are deliberately missing, because they often
contain passwords and tokens. Users can still pass such a file to `--data` directly.
"""

_DOCUMENTS = """
    .txt .text .md .markdown .mdx .rst .adoc .asciidoc .org .wiki .textile .tex .bib .typ .qmd .rmd
    .html .htm .xhtml .srt .vtt
"""
_SOURCE_CODE = """
    .py .pyi .pyx .ipynb .c .h .cc .cpp .cxx .hh .hpp .cu .cuh .m .mm .rs .go .zig .nim .d .swift
    .java .kt .kts .scala .groovy .clj .cs .fs .vb .js .mjs .cjs .jsx .ts .tsx .vue .svelte .dart
    .css .scss .less .php .rb .pl .pm .lua .r .jl .hs .ml .mli .ex .exs .erl .elm .lisp .el .scm
    .rkt .lean .f .f90 .pas .cob .asm .s .v .sv .vhd .sol .glsl .sql .proto .graphql .cmake
    .sh .bash .zsh .fish .ps1 .bat
"""

TEXT_SUFFIXES = frozenset(_DOCUMENTS.split() + _SOURCE_CODE.split())
