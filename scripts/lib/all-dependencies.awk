# Reads the manifests of the workspace's members, and prints the manifest of a package that has all their dependencies, with
# all the features that they enable. For scripts/mutants.
BEGIN { print "[package]\nname = \"all-dependencies\"\nedition.workspace = true\n[dependencies]" }

/^\[/ { in_dependencies = /^\[(dev-)?dependencies\]/ }

in_dependencies && /^[a-z].*workspace = true/ && !/optional = true/ {
    name = $1
    sub(/\.workspace/, "", name)
    if (!printed[name]++) print name ".workspace = true"
    # The only strings on such a line are features.
    count = split($0, parts, "\"")
    for (part = 2; part < count; part += 2) features = features ", \"" name "/" parts[part] "\""
}

END { print "[features]\ndefault = [\"kv-node/failpoints\"" features "]" }
