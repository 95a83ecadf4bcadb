"""The licence notices that cluster-configs/notices/generate.py writes."""

import os
import re

import pytest


@pytest.fixture
def notices(archive):
    return archive.notices.read_text(encoding="utf-8")


def test_the_package_and_the_wheel_have_the_notices_of_the_archive(archive, package, wheels):
    assert len({it.notices.read_bytes() for it in [archive, package, wheels]}) == 1


def test_the_image_has_them_too(archive, image):
    assert (image.root / "usr/share/doc/quorate" / archive.notices.name).read_bytes() == archive.notices.read_bytes()


@pytest.mark.skipif("QUORATE_RELEASE_COMPILER" not in os.environ, reason="a development build has the tests' crates")
def test_each_crate_whose_source_files_the_program_names_is_listed(archive, notices):
    named = {it.decode() for it in re.findall(rb"/registry/src/[\w.-]+/([\w.+-]+)/", archive.program.read_bytes())}
    listed = {"-".join(it) for it in re.findall(r"(?m)^(\S+) (\d\S+): ", notices)}
    assert len(named) > 100 and not named - listed, named - listed


@pytest.mark.parametrize(
    "text",
    [
        "Copyright (c) 2011-present, Facebook",
        "The LevelDB Authors",
        "xxHash - Extremely Fast Hash algorithm",
        "LZ4 Library",
        "For Zstandard software",
        "Microsoft Corporation, Daan Leijen",
        "AWS Libcrypto",
        "the fiat-crypto authors",
        "Apache Arrow Object Store",
        "Copyright notices for The Rust Standard Library",
        "GCC RUNTIME LIBRARY EXCEPTION",
        "Apache Kafka",
        "googleapis",
        "Jason Miller",
        "Leon Sorokin",
    ],
)
def test_code_that_is_no_crate_and_notice_files_are_covered(notices, text):
    assert notices.count(text) > 0


def test_no_bundled_source_has_brought_a_copyleft_licence(notices):
    """cargo-deny reads only what crates declare. If the source isn't compiled, list it in NOT_APPLICABLE."""
    assert not re.findall(r"GNU (?:\w+ )?GENERAL PUBLIC LICENSE|Mozilla Public License Version", notices)
