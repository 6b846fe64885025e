#!/usr/bin/env node
// Creates a container with Microsoft's client, and prints a shared access signature for it: azure-container ENDPOINT ACCOUNT KEY CONTAINER
const { BlobServiceClient, ContainerSASPermissions, StorageSharedKeyCredential } = require("@azure/storage-blob");

async function main(endpoint, account, key, name) {
  const container = new BlobServiceClient(endpoint, new StorageSharedKeyCredential(account, key)).getContainerClient(name);
  await container.create();
  const expiresOn = new Date(Date.now() + 3600 * 1000);
  const url = await container.generateSasUrl({ permissions: ContainerSASPermissions.parse("racwdl"), expiresOn });
  console.log(new URL(url).search);
}

main(...process.argv.slice(2));
