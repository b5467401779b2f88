#!/usr/bin/env bash
# Installs go-redis, node-redis, Jedis and Sidekiq with their toolchains into the folder $1.
# Run it as `cluster/install-extras.sh --sentinel-clients DIR`. It downloads about 1 GB.
set -euo pipefail

for program in apt-get micromamba npm; do
    command -v $program >/dev/null 2>&1 || { echo "Skipped: the Sentinel clients need $program."; exit; }
done
mkdir -p "$1" && cd "$1"
conda=(micromamba create -y -q -c conda-forge --override-channels)

npm install --prefix . --ignore-scripts --no-audit --no-fund redis redis4@npm:redis@4
toolchains=(go-nocgo 'ruby=3.4')
command -v javac >/dev/null 2>&1 || toolchains+=(openjdk)
"${conda[@]}" -p "$PWD/toolchains" "${toolchains[@]}"

# Only Debian unstable has go-redis 9 and Sidekiq 8. They are source code, so they can be unpacked on any release.
mkdir -p apt/lists/partial
# shellcheck disable=SC2016  # apt expands it
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror unstable main" >apt/sources.list
apt=(apt-get -qq -o "Dir::Etc::SourceList=$PWD/apt/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$PWD/apt/lists" -o "Dir::Cache=$PWD/apt")
"${apt[@]}" update
(cd apt && "${apt[@]}" download golang-github-{redis-go-redis,cespare-xxhash-v2,dgryski-go-rendezvous}-dev ruby-{sidekiq,redis-client,connection-pool})
for package in apt/*.deb; do
    dpkg-deb --extract "$package" debian
done

# Neither Debian nor conda-forge has a package of Jedis, but Trino's Redis connector includes it.
"${conda[@]}" -p "$PWD/trino" --no-deps trino-server
mkdir -p jars
cp trino/opt/trino-server/plugin/redis/{jedis-,commons-pool2-,gson-,json-20,slf4j-api-,slf4j-jdk14-}*.jar jars

rm -r apt trino
touch installed
