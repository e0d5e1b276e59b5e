"""Builds payloads for RESTORE from their content."""

# CRC-64/Jones, reflected.
POLYNOMIAL = 0x95AC9329AC4BC9B5
FOOTER_BYTES = 10


def with_footer(content: bytes, version: int = 10) -> bytes:
    """Appends the format version and the checksum."""
    covered = content + version.to_bytes(2, "little")
    checksum = 0
    for byte in covered:
        checksum ^= byte
        for _ in range(8):
            checksum = checksum >> 1 ^ POLYNOMIAL * (checksum & 1)
    return covered + checksum.to_bytes(8, "little")
