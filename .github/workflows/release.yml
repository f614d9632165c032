# Publishes a tag once it has passed the gate. Each artifact is built once and checked, and that file is published.
# packaging/RELEASING.md explains the jobs.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # Comes first, so that a wrong tag or a missing changelog entry fails before anything is compiled.
  prepare:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    outputs:
      image: ${{ steps.names.outputs.IMAGE }}
      version: ${{ steps.names.outputs.VERSION }}
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/install-tools
        with:
          tools: helm
      - id: names
        # Image names must be lowercase.
        run: |
          echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" | tee -a "$GITHUB_ENV" "$GITHUB_OUTPUT"
          echo "VERSION=${GITHUB_REF_NAME#v}" | tee -a "$GITHUB_ENV" "$GITHUB_OUTPUT"
      - run: packaging/chart "$IMAGE" target/packages
      - name: Check the version, the changelog and the commands in the manual
        run: packaging/release-notes "$VERSION" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" target/packages
      - run: .ci/helm "target/packages/tribune-$VERSION.tgz"
      - uses: actions/upload-artifact@v7
        with:
          name: chart
          path: target/packages/*
          if-no-files-found: error

  gate:
    needs: prepare
    uses: ./.github/workflows/ci.yml

  packages:
    needs: prepare
    uses: ./.github/workflows/packages.yml

  publish:
    needs: [prepare, gate, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
      # To sign and store the provenance.
      id-token: write
      attestations: write
    env:
      IMAGE: ${{ needs.prepare.outputs.image }}
      VERSION: ${{ needs.prepare.outputs.version }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v7
      # A registry lets a tag be overwritten, and a second build would not match the published checksums.
      - name: Refuse to replace a release
        run: |
          released=$(gh api --paginate "repos/$GITHUB_REPOSITORY/releases" --jq '.[].tag_name')
          if grep -qxF "$GITHUB_REF_NAME" <<<"$released"; then
            echo "$GITHUB_REF_NAME already has a release: tag a new version, or delete the release if it is a draft" >&2
            exit 1
          fi
      - uses: ./.github/actions/install-tools
        with:
          tools: helm
      - uses: actions/download-artifact@v8
        with:
          path: target/packages
          merge-multiple: true
      - name: Leave out ARM64 unless it has passed the gate
        working-directory: target/packages
        run: |
          if [ ! -e gate-passed-aarch64 ]; then
            echo "::warning::the gate failed on ARM64, so this release has no files for it"
            rm -f tribune*aarch64* tribune_*_arm64.deb
          fi
      - name: Write the notes, which list the files that remain
        run: |
          packaging/release-notes "$VERSION" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" target/packages \
            >target/packages/notes.md
      - name: Run the image in Docker
        run: |
          docker load --input "target/packages/tribune-image-$VERSION-x86_64.tar"
          docker run --rm "tribune:$VERSION" version
      - run: packaging/assets target/packages
      # Before the push, so that a repository that cannot store attestations publishes nothing.
      - name: Attest the files
        uses: actions/attest@v4
        with:
          subject-path: target/packages/tribune*
      # Podman and the attestations use Docker's credentials.
      - name: Log in to the registry
        run: |
          docker login "${IMAGE%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login "${IMAGE%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - id: push
        run: packaging/push "$IMAGE" "$VERSION" target/packages >>"$GITHUB_OUTPUT"
      - name: Attest the image
        uses: actions/attest@v4
        with:
          subject-name: ${{ env.IMAGE }}
          subject-digest: ${{ steps.push.outputs.image }}
          push-to-registry: true
          # That would need a further permission.
          create-storage-record: false
      - name: Attest the chart
        uses: actions/attest@v4
        with:
          subject-name: ${{ env.IMAGE }}/charts/tribune
          subject-digest: ${{ steps.push.outputs.chart }}
      - name: Create the release
        working-directory: target/packages
        run: |
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "Tribune $VERSION" --notes-file notes.md \
            --prerelease=${{ contains(github.ref_name, '-') }} tribune* SHA256SUMS
